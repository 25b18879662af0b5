name: stack-php
x-service: &service { image: "localhost/stacks:1", restart: unless-stopped }
services:
  install:
    image: localhost/stacks:1
    command: cp /index.php /site/
    configs: [index.php]
    volumes: ["site:/site"]
  nginx:
    <<: *service
    command: nginx -c /nginx.conf
    configs: [nginx.conf]
    volumes: ["site:/site:ro"]
    ports: [80]
    networks: [front]
    depends_on: [php]
  php:
    <<: *service
    command: sh -c 'exec /usr/sbin/php-fpm[0-9]* -F -y /fpm.conf'
    configs: [fpm.conf]
    volumes: ["site:/site"]
    networks: [front, back]
    depends_on: { db: { condition: service_healthy }, install: { condition: service_completed_successfully } }
  db:
    <<: *service
    user: mysql
    command:
      - sh
      - -ec
      - |
        [ -e /var/lib/mysql/installed ] || { mariadb-install-db --no-defaults --datadir=/var/lib/mysql/site-db --skip-test-db; touch /var/lib/mysql/installed; sync -f /var/lib/mysql; }
        exec mariadbd --no-defaults --datadir=/var/lib/mysql/site-db --socket=/tmp/socket --init-file=/init.sql --skip-name-resolve
    configs: [init.sql]
    volumes: ["db:/var/lib/mysql"]
    networks: [back]
    healthcheck: { test: "mariadb-admin -h 127.0.0.1 -u site ping", interval: 2s, start_period: 60s }
networks: { front: {}, back: { internal: true } }
volumes: { site: {}, db: {} }
configs:
  init.sql:
    content: |
      CREATE DATABASE IF NOT EXISTS site;
      CREATE TABLE IF NOT EXISTS site.visits (id SERIAL);
      CREATE USER IF NOT EXISTS site;
      GRANT ALL ON site.* TO site;
  index.php:
    content: |
      <?php
      $$db = new PDO("mysql:host=db;dbname=site", "site", "", [PDO::ATTR_TIMEOUT => 2]);
      $$db->exec("INSERT INTO visits VALUES ()");
      echo $$db->lastInsertId();
  fpm.conf:
    content: |
      [global]
      error_log = /proc/self/fd/2
      [site]
      listen = 9000
      user = www-data
      pm = static
      pm.max_children = 4
      request_terminate_timeout = 5s
  nginx.conf:
    content: |
      daemon off;
      error_log stderr;
      events {}
      http {
        access_log off;
        server {
          root /site;
          location / {
            try_files /index.php =503;
            resolver 127.0.0.11;
            set $$backend php:9000;
            fastcgi_pass $$backend;
            include /etc/nginx/fastcgi.conf;
          }
        }
      }
