name: Stead cluster
description: Start an Incus, LXD or Kubernetes cluster, and upload a support bundle if the job fails
branding:
  icon: server
  color: blue

inputs:
  engine:
    description: incus, lxd, kubernetes or none
    default: incus
  nodes:
    description: Number of nodes
    default: "3"
  name:
    description: Name of the cluster
    default: dev
  launch:
    description: Names of containers to start on an Incus or LXD cluster, separated by white space
  args:
    description: Further arguments for `stead create`, one on each line. No shell interprets them
  image-registry:
    description: >-
      Registry from which to pull the images instead of building them. If the action downloads its own release, the
      default is the registry of that release
  package:
    description: >-
      Path of the .deb to install. By default, the action uses a stead that is already installed, or else downloads the
      release that matches its own version
  artifact-name:
    description: Name of the artifact with the support bundle. By default it is unique for each cluster and job
  job-status:
    description: Passes the job's status to the post step. Do not set it
    default: ${{ job.status }}

outputs:
  name:
    description: Name of the cluster

# A JavaScript action, because a composite action cannot run a step at the end of the job.
runs:
  using: node24
  main: packaging/action/main.mjs
  post: packaging/action/post.mjs
