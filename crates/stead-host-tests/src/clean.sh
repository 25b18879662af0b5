#!/usr/bin/env bash
# Removes this account's clusters and machines, and the test's files.
for name in $(stead ls --json | jq -r '.[].name'); do stead down "$name"; done
for name in $(stead machine ls --json | jq -r '.[].name'); do stead machine rm --force "$name"; done
rm -rf --one-file-system ~/stead-host-tests
