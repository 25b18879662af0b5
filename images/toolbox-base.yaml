# The toolbox without its Go program. BusyBox serves the hostname instead, over HTTP only.
name: toolbox-base
extends: toolbox.yaml
description: Shell, network tools and a web server, without Go
replace: [programs]
container:
  names: ["localhost/toolbox:1"]
  command:
    - /usr/bin/sh
    - -c
    - trap exit TERM INT; hostname >/tmp/index.html; busybox httpd -f -p 8080 -h /tmp & wait
