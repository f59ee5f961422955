#!/bin/sh
# Usage: sh dhcpcd.sh add|remove [FILE]
# Keeps dhcpcd off Pintle's interfaces. It has no drop-in directory, so this edits its configuration file.
set -eu
file=${2:-/etc/dhcpcd.conf}
comment='# Added by Pintle, which configures these interfaces itself.'
prefix='pt[0-9a-f][0-9a-f][0-9a-f][0-9a-f]'
line="denyinterfaces ${prefix}gw ${prefix}vx ${prefix}wg ${prefix}?????????"

# In a chroot, systemctl ignores `is-active` and succeeds.
is_running() { [ "$(systemctl is-active dhcpcd.service 2>/dev/null)" = active ]; }

[ -f "$file" ] || exit 0
file=$(readlink -f "$file")
if grep -qxF "$line" "$file"; then
    [ "$1" = remove ] || exit 0
else
    [ "$1" = add ] || exit 0
    # Only the unit takes every interface. ifupdown starts dhcpcd for one at a time.
    { systemctl -q is-enabled dhcpcd.service || is_running; } 2>/dev/null || exit 0
fi

trap 'rm -f "$file.pintle"' EXIT
cp -a "$file" "$file.pintle"
{
    # At the top, because dhcpcd ignores the option after an `interface` line.
    [ "$1" = remove ] || printf '%s\n' "$comment" "$line"
    grep -avxF -e "$comment" -e "$line" "$file" || [ $? = 1 ]
} >"$file.pintle"
sync "$file.pintle"
mv -f "$file.pintle" "$file"

[ "$1" = add ] || exit 0
echo "Added Pintle's interfaces to denyinterfaces in $file" >&2
# A restart would drop the host's leases.
if is_running; then dhcpcd --rebind >&2; fi
