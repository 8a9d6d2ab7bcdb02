# A request for a build. `setup` stores this file as a template with the name of the bridge's schedule: see docs/automate/forge.md.
name: request
description: Waits for the next poll of the forge bridge, which then starts the build
labels: {forge.request: "true"}
params:
  repo: {type: string, default: "", description: "The repository, as OWNER/NAME; optional if the bridge has only one"}
  ref: {type: string, description: "The branch or tag to build"}
  event: {type: string, one_of: [manual, cron], default: manual, description: "The event that the repository's pipeline sees"}
jobs:
  request:
    hold: true
    run: echo "do not release this job, because the forge bridge answers only a held request" >&2; exit 1
