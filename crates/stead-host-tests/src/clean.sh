#!/usr/bin/env bash
# Removes this account's clusters and machines, the tests' snapshots, and the test's files.
for name in $(stead ls --json | jq -r '.[].name'); do stead down "$name"; done
for name in $(stead machine ls --json | jq -r '.[].name'); do stead machine rm --force "$name"; done
for name in host-test-{warm,second,killed}; do stead snapshot rm "$name" 2>/dev/null || true; done
rm -rf --one-file-system ~/stead-host-tests
