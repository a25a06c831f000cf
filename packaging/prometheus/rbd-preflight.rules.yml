# Alert rules for Prometheus: docs/monitoring.md says where the metrics come from. Copy it to /etc/prometheus, name it under
# `rule_files`, and `promtool check rules` it. rbd-preflight.test.yml holds what each rule does.
groups:
  - name: rbd-preflight
    rules:
      # Of guests that run, too: they will not start again. A guest has the note `task-running` only while a task,
      # such as a long clone or restore, explains everything that stops its start.
      - alert: RbdGuestCannotStart
        expr: >-
          max by (instance, node, vmid, verdict) (rbd_preflight_guest_verdict{verdict=~"blocked|refused"}) == 1
          unless on (instance, vmid) rbd_preflight_guest_findings{code="task-running"}
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Guest {{ $labels.vmid }} on {{ $labels.node }} would not start ({{ $labels.verdict }})
          description: "`rbd-preflight check {{ $labels.vmid }}` on {{ $labels.node }} names the cause and what to do. This also covers a stopped guest, even one without RBD disks, whose node lacks a device, a bridge or a file; `ignore: [resource-missing]` in /etc/pve/rbd-preflight.yaml turns that off."

      - alert: RbdRunningGuestDiskDead
        expr: max by (instance, node, vmid, disk, image, code) (rbd_preflight_watch_trouble{code=~"disk-dead|io-errors"}) == 1
        labels:
          severity: critical
        annotations:
          summary: "Guest {{ $labels.vmid }} on {{ $labels.node }} runs on a disk that fails: {{ $labels.disk }} ({{ $labels.code }})"
          description: "{{ $labels.image }}: `journalctl -t rbd-preflight VMID={{ $labels.vmid }}` on {{ $labels.node }} says what was seen and what to do."

      - alert: RbdGuestPaused
        expr: max by (instance, node, vmid) (rbd_preflight_watch_trouble{code="guest-paused"}) == 1
        labels:
          severity: critical
        annotations:
          summary: Guest {{ $labels.vmid }} on {{ $labels.node }} is paused after an I/O error
          description: "It stays paused until it is resumed: `rbd-preflight rescue {{ $labels.vmid }}` on {{ $labels.node }}."

      # The watcher knows it within a minute; without one the check finds it.
      - alert: RbdNodeClientDead
        expr: >-
          max by (instance, node) (rbd_preflight_watch_trouble{code=~"client-dead|node-fenced"}) == 1
          or max by (instance, node) (rbd_preflight_guest_findings{code="node-client-blocklisted"} > bool 0) == 1
        labels:
          severity: critical
        annotations:
          summary: A Ceph client of {{ $labels.node }} is on the OSD blocklist
          description: "Every disk mapped through it is dead. `rbd-preflight check --all` on {{ $labels.node }} lists the guests."

      - alert: RbdWatchLost
        expr: max by (instance, node, vmid, disk, image) (rbd_preflight_watch_trouble{code="watch-lost"}) == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: Nobody on {{ $labels.node }} watches the image of guest {{ $labels.vmid }}, {{ $labels.disk }}
          description: "{{ $labels.image }}: another client may take its lock. `rbd-preflight check {{ $labels.vmid }}` on {{ $labels.node }}."

      - alert: RbdClusterSilent
        expr: max by (instance, node) (rbd_preflight_watch_trouble{code="cluster-silent"}) == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: A Ceph cluster does not answer {{ $labels.node }}
          description: "`journalctl -t rbd-preflight CODE=cluster-silent` on {{ $labels.node }} says which one."

      - alert: RbdWatcherBlind
        expr: max by (instance, node, code) (rbd_preflight_watch_trouble{code=~"cannot-look|pve-unreadable"}) == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The watcher on {{ $labels.node }} cannot look ({{ $labels.code }})
          description: "`journalctl -t rbd-preflight CODE={{ $labels.code }}` on {{ $labels.node }} says at what, and why."

      # Stale, or there an hour ago and gone now.
      - alert: RbdWatcherStale
        expr: >-
          time() - max by (instance, node) (rbd_preflight_watch_timestamp_seconds) > 300
          or (max by (instance, node) (rbd_preflight_watch_timestamp_seconds offset 1h)
          unless max by (instance, node) (rbd_preflight_watch_timestamp_seconds))
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The watcher on {{ $labels.node }} does not look any more
          description: "`systemctl status rbd-preflight-watch` on {{ $labels.node }}."

      # The timer runs every five minutes.
      - alert: RbdCheckStale
        expr: >-
          time() - max by (instance) (rbd_preflight_check_timestamp_seconds) > 1800
          or (max by (instance) (rbd_preflight_check_timestamp_seconds offset 1h)
          unless max by (instance) (rbd_preflight_check_timestamp_seconds))
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The guests of {{ $labels.instance }} have not been checked for half an hour
          description: "`systemctl status rbd-preflight-metrics.timer rbd-preflight-metrics.service` there."

      - alert: RbdGuestsUnread
        expr: max by (instance) (rbd_preflight_guests_unread) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} guests of {{ $labels.instance }} have a config that cannot be read"
          description: "`rbd-preflight check --all` there names them."

      # It has joined the cluster, or was off when guests were attached.
      - alert: RbdNodeUnprepared
        expr: min by (target) (rbd_preflight_node_prepared) == 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.target }} lacks rbd-preflight or its snippet: without the snippet, attached guests do not start there"
          description: "`rbd-preflight doctor` on another node says what is missing, and what brings it there."

      # 0 is also what is not known.
      - alert: RbdHaGuestHasNoOtherNode
        expr: max by (vmid, node) (rbd_preflight_rehearse_ha_elsewhere) == 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: HA guest {{ $labels.vmid }} on {{ $labels.node }} could start on no other node, as far as is known
          description: "`rbd-preflight rehearse` shows for each node why."

      - alert: RbdGuestStartsNowhere
        expr: >-
          max by (vmid, node) (rbd_preflight_rehearse_ready) == 0
          unless max by (vmid, node) (rbd_preflight_rehearse_unknown) == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Guest {{ $labels.vmid }} of {{ $labels.node }} could start on no node at all
          description: "`rbd-preflight rehearse` shows for each node why."

      - alert: RbdRehearsalNodeSilent
        expr: max by (target) (rbd_preflight_rehearse_answered) == 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.target }} does not take part in the rehearsal: it is not known what could start there"
          description: "`rbd-preflight rehearse` says why: no such program there, no way to it, or no answer."

      # The timer runs each night, on one node or more.
      - alert: RbdRehearsalStale
        expr: time() - max(rbd_preflight_rehearse_timestamp_seconds) > 129600
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: It has not been rehearsed for more than a day which guest could start on which node
          description: "`systemctl status rbd-preflight-rehearse.timer rbd-preflight-rehearse.service` where it is enabled."
