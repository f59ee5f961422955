#!/bin/bash
# Stands in for iscsiadm and the kernel in tests.rs. Records are the files records/MODE-ADDRESS, and class/ is /sys/class.
# A discovery or login copies its record to ACTION-ADDRESS, and hangs while the file silent-ACTION-ADDRESS exists.
# A login fails while the file refuse exists.
cd "$(dirname "$0")" || exit
edits=()
while [ $# -gt 0 ]; do
    case $1 in
    -m) mode=$2 ;;
    -p) address=${2%%:*} ;;
    -r) id=$2 ;;
    -o) action=$2 ;;
    -n) edits+=(-e "s/^$2 = .*/$2 = ${4:-<empty>}/") ;;
    --discover | --login | --logout) action=${1#--} ;;
    esac
    shift
done
record=records/$mode-$address
target=$(cat target)
case $action in
discover | login)
    cat "$record" >"$action-$address"
    while [ -e "silent-$action-$address" ]; do sleep 0.1; done
    ;;
esac
case $action in
show) [ "$mode" = iface ] || cat "$record"* || exit 21 ;;
update) sed -i "${edits[@]}" "$record" || exit 21 ;;
delete) rm "$record" || exit 21 ;;
new)
    printf '%s\n' "node.conn[0].address = $address" 'node.conn[0].port = 3260' 'iface.iscsi_ifacename = default' \
        'node.session.scan = auto' {node.session,discovery.sendtargets}.auth.{authmethod,{username,password}{,_in}}' = <empty>' \
        '# END RECORD' >"$record"
    ;;
discover) echo "$address:3260,1 $target" ;;
logout) rm -r "class/iscsi_session/session$id" ;;
login)
    [ ! -e refuse ] || exit 24
    id=${address##*.}
    session=class/iscsi_session/session$id connection=class/iscsi_connection/connection$id:0
    mkdir -p "$session/device/target0/0:0:0:"{1,2} "$connection" "class/scsi_host/session$id"
    echo "$address" >"$connection/persistent_address"
    echo 3260 >"$connection/persistent_port"
    echo LOGGED_IN >"$session/state"
    echo default >"$session/ifacename"
    echo "$target" >"$session/targetname"
    ;;
esac
