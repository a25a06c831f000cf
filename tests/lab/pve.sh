# shellcheck shell=bash
# What the stand-ins `qm` and `pct` share. They set `vmid`, `config` and `lock_file` first.
# shellcheck disable=SC2154,SC2034 # those variables, and the ones that only they use

die() { echo "$*" >&2; exit 255; }
[ -e /run/lab-node ] || die "this stand-in runs only in a node of the lab"

read_config() {
    local key value
    fsid=$(sed -n 's/^[[:blank:]]*fsid *= *//p' /etc/pve/ceph.conf)
    volumes=() cloudinit='' hookscript='' lock='' options=()
    while read -r key value; do
        case "$key $value" in
            '['*) break ;;
            'lock: '*) lock=$value ;;
            'ostype: win'*) options=(--options rxbounce) ;;
            'hookscript: local:'*) hookscript=/var/lib/vz/${value#local:} ;;
            *":vm-$vmid-cloudinit,"*) cloudinit=${value%%,*} ;;
            scsi* | rootfs:*) volumes+=("${value%%,*}") ;;
        esac
    done <"$config" || exit 2
    [ -z "$cloudinit" ] || volumes+=("$cloudinit")
}

# become_task TYPE: runs the command again as a task's worker, which has its UPID as its title and
# leads its process group. Returns only in that worker.
become_task() {
    if [ -n "${LAB_WORKER-}" ]; then
        unset LAB_WORKER
        return
    fi
    set -m
    (LAB_WORKER=1 exec -a "task UPID:$HOSTNAME:00000001:00000001:00000001:$1:$vmid:root@pam:" bash "$0" "$what" "$vmid") &
    set +m
    echo $! >>/run/lab-holders
    wait $!
    exit
}

# Takes the config's lock on descriptor 9, and reads the config.
lock_config() {
    mkdir -p "${lock_file%/*}"
    exec 9>"$lock_file"
    flock --timeout 10 9 || die "can't lock file '$lock_file' - got timeout"
    read_config
}

hook() { [ -z "$hookscript" ] || "$hookscript" "$vmid" "$1" 9>&-; }
pre_start() { hook pre-start || die "hookscript error for $vmid on pre-start: command '$hookscript $vmid pre-start' failed: exit code $?"; }

# storage_option VOLID NAME
storage_option() { sed -n "/^rbd: ${1%%:*}\$/,/^\$/{s/^[[:blank:]]*$2 //p;T;q}" /etc/pve/storage.cfg; }

# choose VOLID: sets `image`, `device` and the command `rbd` for it.
choose() {
    local storage=${1%%:*} pool
    pool=$(storage_option "$1" pool)
    image=${1#*:}
    device=/dev/rbd-pve/$fsid/$pool/$image
    rbd=(rbd -p "$pool" -c /etc/pve/ceph.conf --auth_client_required cephx -n client.admin --keyring "/etc/pve/priv/ceph/$storage.keyring")
}

# activate VOLID [OPTION...]: tries once to map the image. An existing device is used without any
# check, except that for a Windows guest it is remapped if it lacks rxbounce.
activate() {
    local said number
    choose "$1"
    shift
    if [ $# != 0 ] && [ -b "$device" ]; then
        number=$(readlink -f "$device")
        grep -q rxbounce "/sys/bus/rbd/devices/${number#/dev/rbd}/config_info" || "${rbd[@]}" unmap "$device"
    fi
    [ -b "$device" ] || said=$("${rbd[@]}" map "$image" "$@" 2>&1) || {
        # Proxmox VE drops the line with the error number.
        echo "can't map rbd volume $image: ${said%%$'\n'*}" >&2
        return 1
    }
}

deactivate() {
    local volume
    for volume in "${volumes[@]}"; do
        choose "$volume"
        [ ! -b "$device" ] || "${rbd[@]}" unmap "$device"
    done
}
