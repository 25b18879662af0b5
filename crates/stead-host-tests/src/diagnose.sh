#!/usr/bin/env bash
# Prints the end of this account's logs after a test has failed.
if [ "$(id -u)" = 0 ]; then
  journalctl --no-pager --lines 20 --priority warning
  state=/var/lib/stead
else
  state=~/.local/state/stead
fi
find "$state" -path "$state/images" -prune -o -name '*.log' -size +0 -exec tail --verbose --lines 20 {} + | cut -c 1-300
