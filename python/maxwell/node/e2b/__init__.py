"""The E2B-compatible endpoint: a translator from E2B's protocol to the node API.

It runs in the API process. A sandbox is an ordinary VM job that a grant, its creating job's account
or `default` pays for, and the job's label holds all that the endpoint knows about it.
`node.services.sandbox_owners` ties it to the job that created it, whose bill and limits then
include it (`engine.core.owned_sandboxes`).

`template_store` keeps a template in the image cache until its sandbox starts, `recipes` records its
build, and `build_clients` detects a client whose own sandboxes block its build.

A job's sandbox has its own model key, and also accepts those of the job and its judge.

A *template* is the VM image from which sandboxes start. *Control* requests carry an API key, and
manage sandboxes and templates. *Guest* requests carry one sandbox's token, and go into it.
"""
