# The web server of upstream's end-to-end tests, where two versions differ only in their names.
name: nginx
kind: container
description: The web server of Kubernetes' end-to-end tests
base:
  debian:
    suite: trixie
    packages: [nginx]
files:
  - {path: /var/www/html/index.html, contents: "It works\n"}
container:
  names: ["registry.k8s.io/e2e-test-images/nginx:1.27.0-2", "registry.k8s.io/e2e-test-images/nginx:1.28.0-2"]
  command: [/usr/sbin/nginx, -g, "daemon off;"]
