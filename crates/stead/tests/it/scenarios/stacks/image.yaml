name: stacks
kind: container
description: the programs of three ordinary compose projects
base:
  debian:
    suite: trixie
    packages: [nginx, php-fpm, php-mysql, mariadb-server, postgresql, redis-server, python3, python3-redis, python3-psycopg2, haproxy, lighttpd]
container: { names: ["localhost/stacks:1"], command: [sh] }
