# One poll of the forge bridge. A schedule runs this file, with this directory and the cluster's ca.pem: see docs/automate/forge.md.
name: forge
# Two polls of one schedule must not overlap, because both would change its record.
limits: ["${params.limit}"]
params:
  servers: {type: string, description: "The nodes, as HOST:PORT and separated by commas"}
  kind: {type: string, one_of: [gitea, github], description: "The forge's API; gitea also serves Forgejo"}
  url: {type: string, description: "The forge, such as https://git.example"}
  repos: {type: string, description: "The repositories, as OWNER/NAME and separated by commas"}
  branches: {type: string, default: "*", description: "Patterns of the branches to build, such as *,!main"}
  tags: {type: string, default: "", description: "Patterns of the tags to build, such as v*"}
  pulls: {type: string, one_of: ["false", "true", all], default: "false", description: "Builds pull requests from selected or all branches"}
  depth: {type: int, default: 1, description: "How many commits a clone has; 0 clones all history and tags"}
  variables: {type: bool, default: false, description: "Whether jobs get CI=true and the CI_… variables"}
  overlap: {type: string, one_of: [replace, wait], default: replace, description: "What a push does while its branch has a live run"}
  team: {type: string, default: "", description: "The team of the builds"}
  build_pool: {type: string, default: "", description: "The only pool for jobs that name none"}
  secrets: {type: string, default: forge, description: "The prefix of the secrets PREFIX/token and PREFIX/key"}
  image: {type: string, default: "", description: "The bridge's own image, with Python and Git"}
  pool: {type: string, default: forge, description: "The pool that the bridge prefers, if it exists"}
  limit: {type: string, default: forge.poll, description: "The concurrency limit that keeps polls apart"}
  dashboard: {type: string, default: "", description: "The dashboard's URL in statuses; by default the first server"}
jobs:
  poll:
    run: exec python3 -B -u bridge.py
    image: ${params.image}
    preferences:
      - {attribute: label.hodei.pool, operator: "=", value: "${params.pool}", weight: 100}
    timeout: 30m
    secrets:
      - {name: "${params.secrets}/token", env: FORGE_TOKEN}
      - {name: "${params.secrets}/key", env: FORGE_KEY}
    env:
      FORGE_SERVERS: ${params.servers}
      FORGE_KIND: ${params.kind}
      FORGE_URL: ${params.url}
      FORGE_REPOS: ${params.repos}
      FORGE_BRANCHES: ${params.branches}
      FORGE_TAGS: ${params.tags}
      FORGE_PULLS: ${params.pulls}
      FORGE_DEPTH: ${params.depth}
      FORGE_VARIABLES: ${params.variables}
      FORGE_OVERLAP: ${params.overlap}
      FORGE_TEAM: ${params.team}
      FORGE_BUILD_POOL: ${params.build_pool}
      FORGE_DASHBOARD: ${params.dashboard}
