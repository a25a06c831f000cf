# promtool test rules packaging/prometheus/rbd-preflight.test.yml
rule_files:
  - rbd-preflight.rules.yml

evaluation_interval: 1m

tests:
  - name: all is well
    interval: 1m
    input_series:
      - series: 'rbd_preflight_guest_verdict{instance="a",node="pve1",vmid="516",kind="qemu",verdict="ready"}'
        values: 1x90
      - series: 'rbd_preflight_guest_verdict{instance="a",node="pve1",vmid="516",kind="qemu",verdict="blocked"}'
        values: 0x90
      - series: 'rbd_preflight_guest_verdict{instance="a",node="pve1",vmid="517",kind="qemu",verdict="repairable"}'
        values: 1x90
      - series: 'rbd_preflight_guest_findings{instance="a",node="pve1",vmid="517",kind="qemu",code="object-map-invalid",severity="warning"}'
        values: 1x90
      - series: 'rbd_preflight_guests_unread{instance="a"}'
        values: 0x90
      - series: 'rbd_preflight_node_prepared{instance="a",target="pve2"}'
        values: 1x90
      - series: 'rbd_preflight_check_timestamp_seconds{instance="a"}'
        values: 0+60x90
      - series: 'rbd_preflight_watch_timestamp_seconds{instance="a",node="pve1"}'
        values: 0+60x90
      - series: 'rbd_preflight_watch_trouble{instance="a",node="pve1",code="blocklist-entry",gravity="notice",vmid="",client="10.0.0.1:0/5"}'
        values: 1x90
      - series: 'rbd_preflight_rehearse_timestamp_seconds{instance="a"}'
        values: 0+60x90
      - series: 'rbd_preflight_rehearse_ready{instance="a",vmid="516",node="pve1",kind="qemu",target="pve1"}'
        values: 1x90
      - series: 'rbd_preflight_rehearse_ready{instance="a",vmid="516",node="pve1",kind="qemu",target="pve2"}'
        values: 0x90
      - series: 'rbd_preflight_rehearse_ha_elsewhere{instance="a",vmid="516",node="pve1",kind="qemu"}'
        values: 1x90
      - series: 'rbd_preflight_rehearse_answered{instance="a",target="pve1"}'
        values: 1x90
    promql_expr_test:
      - expr: count(ALERTS) or vector(0)
        eval_time: 90m
        exp_samples:
          - labels: '{}'
            value: 0

  - name: a live clone that takes an hour, and leaves its lock behind
    interval: 1m
    input_series:
      - series: 'rbd_preflight_guest_verdict{instance="a",node="pve1",vmid="517",kind="qemu",verdict="refused"}'
        values: 1x90
      - series: 'rbd_preflight_guest_findings{instance="a",node="pve1",vmid="517",kind="qemu",code="task-running",severity="note"}'
        values: 1x60 stale
    promql_expr_test:
      - expr: count(ALERTS{alertname="RbdGuestCannotStart"}) or vector(0)
        eval_time: 60m
        exp_samples:
          - labels: '{}'
            value: 0
      - expr: count(ALERTS{alertname="RbdGuestCannotStart",alertstate="firing"})
        eval_time: 75m
        exp_samples:
          - labels: '{}'
            value: 1

  - name: a node that joined without the snippet
    interval: 1m
    input_series:
      - series: 'rbd_preflight_node_prepared{instance="a",target="pve2"}'
        values: 0x30
    alert_rule_test:
      - eval_time: 20m
        alertname: RbdNodeUnprepared
        exp_alerts:
          - exp_labels: { severity: warning, target: pve2 }
            exp_annotations:
              summary: "pve2 lacks rbd-preflight or its snippet: without the snippet, attached guests do not start there"
              description: "`rbd-preflight doctor` on another node says what is missing, and what brings it there."

  - name: a guest that cannot start
    interval: 1m
    input_series:
      - series: 'rbd_preflight_guest_verdict{instance="a",node="pve1",vmid="516",kind="qemu",verdict="blocked"}'
        values: 0x9 1x30
    alert_rule_test:
      - eval_time: 15m
        alertname: RbdGuestCannotStart
        exp_alerts: []
      - eval_time: 25m
        alertname: RbdGuestCannotStart
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, node: pve1, vmid: "516", verdict: blocked }
            exp_annotations:
              summary: Guest 516 on pve1 would not start (blocked)
              description: "`rbd-preflight check 516` on pve1 names the cause and what to do. This also covers a stopped guest, even one without RBD disks, whose node lacks a device, a bridge or a file; `ignore: [resource-missing]` in /etc/pve/rbd-preflight.yaml turns that off."

  - name: running guests on a dead client
    interval: 1m
    input_series:
      - series: 'rbd_preflight_watch_trouble{instance="a",node="pve1",code="disk-dead",gravity="error",vmid="515",disk="scsi0",device="/dev/rbd0",image="rbd/vm-515-disk-0",client="10.0.0.1:0/77"}'
        values: _x5 1x10
      - series: 'rbd_preflight_watch_trouble{instance="a",node="pve1",code="client-dead",gravity="error",vmid="515",disk="",device="",image="",client="10.0.0.1:0/77"}'
        values: _x5 1x10
    alert_rule_test:
      - eval_time: 4m
        alertname: RbdRunningGuestDiskDead
        exp_alerts: []
      # At the first evaluation: the guest cannot write.
      - eval_time: 5m
        alertname: RbdRunningGuestDiskDead
        exp_alerts:
          - exp_labels: { severity: critical, instance: a, node: pve1, vmid: "515", disk: scsi0, image: rbd/vm-515-disk-0, code: disk-dead }
            exp_annotations:
              summary: "Guest 515 on pve1 runs on a disk that fails: scsi0 (disk-dead)"
              description: "rbd/vm-515-disk-0: `journalctl -t rbd-preflight VMID=515` on pve1 says what was seen and what to do."
      - eval_time: 5m
        alertname: RbdNodeClientDead
        exp_alerts:
          - exp_labels: { severity: critical, instance: a, node: pve1 }
            exp_annotations:
              summary: A Ceph client of pve1 is on the OSD blocklist
              description: "Every disk mapped through it is dead. `rbd-preflight check --all` on pve1 lists the guests."

  - name: a guest that a failed request has paused
    interval: 1m
    input_series:
      - series: 'rbd_preflight_watch_trouble{instance="a",node="pve1",code="guest-paused",gravity="error",vmid="517",disk="scsi0",device="",image="rbd/vm-517-disk-0",client=""}'
        values: _x5 1x10
    alert_rule_test:
      - eval_time: 4m
        alertname: RbdGuestPaused
        exp_alerts: []
      - eval_time: 5m
        alertname: RbdGuestPaused
        exp_alerts:
          - exp_labels: { severity: critical, instance: a, node: pve1, vmid: "517" }
            exp_annotations:
              summary: Guest 517 on pve1 is paused after an I/O error
              description: "It stays paused until it is resumed: `rbd-preflight rescue 517` on pve1."

  - name: the check alone finds a dead client, on a node without a watcher
    interval: 1m
    input_series:
      - series: 'rbd_preflight_guest_findings{instance="b",node="pve2",vmid="520",kind="qemu",code="node-client-blocklisted",severity="warning"}'
        values: 1x10
      - series: 'rbd_preflight_guest_findings{instance="b",node="pve2",vmid="521",kind="qemu",code="node-client-blocklisted",severity="warning"}'
        values: 1x10
    alert_rule_test:
      - eval_time: 5m
        alertname: RbdNodeClientDead
        exp_alerts:
          - exp_labels: { severity: critical, instance: b, node: pve2 }
            exp_annotations:
              summary: A Ceph client of pve2 is on the OSD blocklist
              description: "Every disk mapped through it is dead. `rbd-preflight check --all` on pve2 lists the guests."

  - name: a lost watch, a silent cluster, a watcher that cannot look
    interval: 1m
    input_series:
      - series: 'rbd_preflight_watch_trouble{instance="a",node="pve1",code="watch-lost",gravity="warning",vmid="516",disk="scsi0",image="rbd/vm-516-disk-0"}'
        values: 1x30
      - series: 'rbd_preflight_watch_trouble{instance="a",node="pve1",code="cluster-silent",gravity="warning",vmid="516"}'
        values: 1x30
      - series: 'rbd_preflight_watch_trouble{instance="a",node="pve1",code="cluster-silent",gravity="warning",vmid="517"}'
        values: 1x30
      - series: 'rbd_preflight_watch_trouble{instance="a",node="pve1",code="cannot-look",gravity="warning",vmid=""}'
        values: 1x30
    alert_rule_test:
      - eval_time: 3m
        alertname: RbdWatchLost
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, node: pve1, vmid: "516", disk: scsi0, image: rbd/vm-516-disk-0 }
            exp_annotations:
              summary: Nobody on pve1 watches the image of guest 516, scsi0
              description: "rbd/vm-516-disk-0: another client may take its lock. `rbd-preflight check 516` on pve1."
      - eval_time: 3m
        alertname: RbdClusterSilent
        exp_alerts:
          - exp_labels: { severity: critical, instance: a, node: pve1 }
            exp_annotations:
              summary: A Ceph cluster does not answer pve1
              description: "`journalctl -t rbd-preflight CODE=cluster-silent` on pve1 says which one."
      - eval_time: 16m
        alertname: RbdWatcherBlind
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, node: pve1, code: cannot-look }
            exp_annotations:
              summary: The watcher on pve1 cannot look (cannot-look)
              description: "`journalctl -t rbd-preflight CODE=cannot-look` on pve1 says at what, and why."

  - name: a check and a watcher that stand still
    interval: 1m
    input_series:
      - series: 'rbd_preflight_check_timestamp_seconds{instance="a"}'
        values: 0+60x9 600x60
      - series: 'rbd_preflight_watch_timestamp_seconds{instance="a",node="pve1"}'
        values: 0+60x9 600x60
    alert_rule_test:
      - eval_time: 35m
        alertname: RbdCheckStale
        exp_alerts: []
      - eval_time: 50m
        alertname: RbdCheckStale
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations:
              summary: The guests of a have not been checked for half an hour
              description: "`systemctl status rbd-preflight-metrics.timer rbd-preflight-metrics.service` there."
      - eval_time: 30m
        alertname: RbdWatcherStale
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, node: pve1 }
            exp_annotations:
              summary: The watcher on pve1 does not look any more
              description: "`systemctl status rbd-preflight-watch` on pve1."

  - name: a check and a watcher whose files are gone
    interval: 1m
    input_series:
      - series: 'rbd_preflight_check_timestamp_seconds{instance="a"}'
        values: 0+60x59 stale
      - series: 'rbd_preflight_watch_timestamp_seconds{instance="a",node="pve1"}'
        values: 0+60x59 stale
    alert_rule_test:
      - eval_time: 75m
        alertname: RbdCheckStale
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations:
              summary: The guests of a have not been checked for half an hour
              description: "`systemctl status rbd-preflight-metrics.timer rbd-preflight-metrics.service` there."
      - eval_time: 75m
        alertname: RbdWatcherStale
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, node: pve1 }
            exp_annotations:
              summary: The watcher on pve1 does not look any more
              description: "`systemctl status rbd-preflight-watch` on pve1."

  - name: configs that cannot be read
    interval: 1m
    input_series:
      - series: 'rbd_preflight_guests_unread{instance="a"}'
        values: 2x30
    alert_rule_test:
      - eval_time: 20m
        alertname: RbdGuestsUnread
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations:
              summary: 2 guests of a have a config that cannot be read
              description: "`rbd-preflight check --all` there names them."

  - name: rehearsals that fail
    interval: 1m
    input_series:
      - series: 'rbd_preflight_rehearse_ready{vmid="516",node="pve1",kind="qemu",target="pve1"}'
        values: 0x60
      - series: 'rbd_preflight_rehearse_ready{vmid="516",node="pve1",kind="qemu",target="pve2"}'
        values: 0x60
      - series: 'rbd_preflight_rehearse_unknown{vmid="516",node="pve1",kind="qemu",target="pve2"}'
        values: 0x60
      # Nobody knows of this one.
      - series: 'rbd_preflight_rehearse_ready{vmid="518",node="pve3",kind="qemu",target="pve3"}'
        values: 0x60
      - series: 'rbd_preflight_rehearse_unknown{vmid="518",node="pve3",kind="qemu",target="pve3"}'
        values: 1x60
      - series: 'rbd_preflight_rehearse_ready{vmid="517",node="pve1",kind="qemu",target="pve1"}'
        values: 1x60
      - series: 'rbd_preflight_rehearse_ready{vmid="517",node="pve1",kind="qemu",target="pve2"}'
        values: 0x60
      - series: 'rbd_preflight_rehearse_ha_elsewhere{vmid="517",node="pve1",kind="qemu"}'
        values: 0x60
      - series: 'rbd_preflight_rehearse_answered{target="pve1"}'
        values: 1x60
      - series: 'rbd_preflight_rehearse_answered{target="pve3"}'
        values: 0x60
    alert_rule_test:
      - eval_time: 15m
        alertname: RbdGuestStartsNowhere
        exp_alerts:
          - exp_labels: { severity: warning, vmid: "516", node: pve1 }
            exp_annotations:
              summary: Guest 516 of pve1 could start on no node at all
              description: "`rbd-preflight rehearse` shows for each node why."
      - eval_time: 15m
        alertname: RbdHaGuestHasNoOtherNode
        exp_alerts:
          - exp_labels: { severity: warning, vmid: "517", node: pve1 }
            exp_annotations:
              summary: HA guest 517 on pve1 could start on no other node, as far as is known
              description: "`rbd-preflight rehearse` shows for each node why."
      - eval_time: 40m
        alertname: RbdRehearsalNodeSilent
        exp_alerts:
          - exp_labels: { severity: warning, target: pve3 }
            exp_annotations:
              summary: "pve3 does not take part in the rehearsal: it is not known what could start there"
              description: "`rbd-preflight rehearse` says why: no such program there, no way to it, or no answer."

  - name: a rehearsal that is not repeated
    interval: 1m
    input_series:
      - series: 'rbd_preflight_rehearse_timestamp_seconds{instance="a"}'
        values: 0x2300
    alert_rule_test:
      - eval_time: 35h
        alertname: RbdRehearsalStale
        exp_alerts: []
      - eval_time: 37h
        alertname: RbdRehearsalStale
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: It has not been rehearsed for more than a day which guest could start on which node
              description: "`systemctl status rbd-preflight-rehearse.timer rbd-preflight-rehearse.service` where it is enabled."
