name: stack-proxy
x-service: &service { image: "localhost/stacks:1", restart: unless-stopped, read_only: true }
services:
  publisher:
    <<: *service
    init: true
    command: sh -ec 'while sleep 1; do date >/pages/new; mv /pages/new /pages/index.html; done'
    volumes: ["pages:/pages"]
    network_mode: none
    healthcheck: { test: "find /pages/index.html -newermt '-5 seconds' | grep .", interval: 2s, start_period: 30s }
  web:
    <<: *service
    command: lighttpd -D -f /lighttpd.conf
    user: www-data
    configs: [lighttpd.conf]
    volumes: ["pages:/pages:ro"]
    expose: [80]
    networks: [inner]
    deploy: { replicas: 2, resources: { limits: { memory: 32m } } }
    depends_on: { publisher: { condition: service_healthy } }
  haproxy:
    <<: *service
    command: haproxy -W -f /haproxy.cfg
    configs: [haproxy.cfg]
    ports: [80]
    networks: [edge, inner]
    depends_on: [web]
networks: { edge: {}, inner: { internal: true } }
volumes: { pages: {} }
configs:
  lighttpd.conf: { file: lighttpd.conf }
  haproxy.cfg: { file: haproxy.cfg }
