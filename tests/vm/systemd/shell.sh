#!/bin/bash
# Runs each line that xtask/src/vm/systemd/guest.rs sends, and prints its exit status.
exec <>/dev/virtio-ports/control >&0 2>&1
while printf '\nvm-shell: %s\n' $? && read -r line; do
    eval "$line" </dev/null
done
