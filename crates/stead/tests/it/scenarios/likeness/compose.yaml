name: likeness
x-probe: &probe { image: "localhost/probe:1", pull_policy: never, stop_grace_period: 1s, depends_on: { prepare: { condition: service_completed_successfully } } }
services:
  prepare:
    image: localhost/probe:1
    command: [sh, -c, "echo prepared >/data/prepared"]
    volumes: ["data:/data"]
  plain:
    <<: *probe
    networks: { default: { aliases: [front-alias] }, back: { ipv4_address: 10.55.0.8 } }
    volumes: ["data:/data"]
    configs: [{ source: inline, target: /etc/inline, mode: 0440, uid: "7" }]
    secrets: [token]
  limited:
    <<: *probe
    user: "1000:1001"
    init: true
    read_only: true
    working_dir: /work
    environment: [LIMITED=1, UNSET]
    mem_limit: 20m
    cpus: 0.5
    shm_size: 8m
    ulimits: { nofile: 999 }
    cap_drop: [ALL]
    security_opt: [no-new-privileges]
    tmpfs: ["/scratch:size=1m,exec", /run, /lock]
    extra_hosts: ["extra=192.0.2.7"]
    volumes_from: ["plain:ro"]
  hidden:
    <<: *probe
    command: [sh, -c, "httpd -p 80 -h /www; httpd -p 127.0.0.1:81 -h /www; exec /probe.sh"]
    networks: { back: { ipv4_address: 10.55.0.9, aliases: [sql] } }
  sidecar: { <<: *probe, network_mode: "service:hidden" }
  offline: { <<: *probe, network_mode: none }
networks:
  back: { ipam: { config: [{ subnet: 10.55.0.0/24 }] } }
volumes: { data: {} }
configs: { inline: { content: "port = 80" } }
secrets: { token: { environment: PROBE_TOKEN } }
