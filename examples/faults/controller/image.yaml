name: controller
kind: container
description: A small leader-elected controller
base: scratch
programs: [{ go: { dir: src, packages: [{ path: ., name: controller }] }, to: / }]
container: { names: ["localhost/controller:1"], entrypoint: [/controller], user: "65532:65532" }
