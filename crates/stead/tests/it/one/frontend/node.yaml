# The frontend and the hosts, without OpenNebula itself.
name: one-frontend-node
extends: incus-node
base:
  debian:
    packages:
      - bc
      - file
      - gawk
      - ipset
      - iptables
      - jq
      - libcurl4t64
      - libxml2-utils
      - openssh-client
      - openssh-server
      - pciutils
      - procps
      - qemu-utils
      - ruby
      - ruby-activesupport
      - ruby-augeas
      - ruby-ffi-rzmq
      - ruby-ipaddress
      - ruby-nokogiri
      - ruby-parse-cron
      - ruby-sqlite3
      - ruby-treetop
      - ruby-xmlrpc
      - sudo
      - xorriso
