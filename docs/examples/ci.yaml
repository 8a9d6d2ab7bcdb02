# Checks a branch of a Git repository with `make lint` and `make test`. If `main` passes, the branch `stable` moves to its commit.
name: ci
labels:
  branch: ${params.branch}

params:
  repository: {type: string, description: a URL or path that every worker can clone}
  branch: {type: string, default: main}
  commit: {type: string, default: "", description: by default the newest of the branch}

defaults:
  timeout: 30m
  env:
    REPOSITORY: ${params.repository}

jobs:
  # All later jobs use this commit, even if the branch moves during the run.
  resolve:
    env:
      BRANCH: ${params.branch}
      COMMIT: ${params.commit}
    run: |
      commit=${COMMIT:-$(git ls-remote --exit-code -- "$REPOSITORY" "refs/heads/$BRANCH" | cut -f 1)}
      echo "$BRANCH is at $commit"
      echo "commit=$commit" >> "$HODEI_VALUES"

  # Each job clones the repository.
  check:
    depends_on: [resolve]
    matrix:
      target: [lint, test]
    env:
      COMMIT: ${resolve.commit}
      TARGET: ${matrix.target}
    run: |
      git clone --quiet --no-checkout -- "$REPOSITORY" source
      git -C source checkout --quiet --detach "$COMMIT"
      make -C source "$TARGET"

  promote:
    depends_on: [resolve, check]
    if: ${params.branch} == main
    limit: promote # one at a time, over all runs
    env:
      COMMIT: ${resolve.commit}
    run: |
      git clone --quiet --bare -- "$REPOSITORY" source
      git -C source push origin "$COMMIT:refs/heads/stable"

  # Replace `echo` with a message to your chat.
  report:
    depends_on: ["*"]
    if: failure
    undoes: [] # it only reports, so a retry need not warn of it
    run: 'echo "CI failed: $HODEI_FAILURES"'
