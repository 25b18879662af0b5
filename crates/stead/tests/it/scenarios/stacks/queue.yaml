# BUG plants one of the bugs that app.py describes.
name: stack-queue
x-service: &service { image: "localhost/stacks:1", restart: unless-stopped }
x-app: &app
  <<: *service
  # This image has no valid .pyc files. Python would write them without a sync.
  environment: { BUG: "${BUG:-}", PYTHONUNBUFFERED: 1, PYTHONDONTWRITEBYTECODE: 1 }
  init: true
  configs: [app.py]
  depends_on: { postgres: { condition: service_healthy }, redis: { condition: service_started } }
services:
  web:
    <<: *app
    command: python3 /app.py web
    ports: [8000]
    networks: [front, back]
  worker:
    <<: *app
    command: python3 /app.py worker
    volumes: ["state:/state"]
    networks: [back]
    healthcheck: { test: "find /dev/shm/worked -newermt '-5 seconds' | grep .", interval: 2s, start_period: 30s }
  redis:
    <<: *service
    command: redis-server --protected-mode no --dir /data --save "5 1"
    volumes: ["redis:/data"]
    networks: [back]
  postgres:
    <<: *service
    user: postgres
    stop_signal: SIGINT
    command:
      - sh
      - -ec
      - |
        cd /var/lib/postgresql; PATH=$$(echo /usr/lib/postgresql/*/bin):$$PATH
        [ -e data ] || { initdb -D new; echo 'host all all all trust' >>new/pg_hba.conf; mv new data; sync -f .; }
        exec postgres -D data -h '*' -k /tmp
    volumes: ["postgres:/var/lib/postgresql"]
    networks: [back]
    healthcheck: { test: "pg_isready -h 127.0.0.1", interval: 2s, start_period: 60s }
networks: { front: {}, back: { internal: true } }
volumes: { state: {}, redis: {}, postgres: {} }
configs: { app.py: { file: app.py } }
