# Prometheus alert rules for blockstore. They expect the job name "blockstore".
#
# Without the metrics token, a volume appears as id:7. `blockstore cluster status` prints the names.
#
# Rules that are based on health checks ignore muted ones. The links lead to the health reference that the
# Debian package installs. If you publish the manual, replace that address with the one of reference/health.html.
groups:
  - name: blockstore
    rules:
      - alert: BlockstoreDataAtRisk
        expr: max(blockstore_health_severity) == 2
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Data is at risk or unavailable"
          description: "Data is lost, cannot be read or written, or may not survive another failure. Run `blockstore cluster status`."
          runbook_url: "file:///usr/share/blockstore/health.md#health-codes"

      - alert: BlockstoreGone
        expr: sum(up{job="blockstore"}) == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "No node responds"
          description: "All nodes are down or unreachable, so the health of the cluster is unknown."
          runbook_url: "file:///usr/share/blockstore/health.md#no-leader"

      - alert: BlockstoreDegraded
        expr: max(blockstore_health_severity) >= 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The cluster is degraded"
          description: "A health check needs attention. Run `blockstore cluster status`."
          runbook_url: "file:///usr/share/blockstore/health.md#health-codes"

      - alert: BlockstoreNotScraped
        expr: up{job="blockstore"} == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The node at {{ $labels.instance }} does not respond"
          description: "The node is down, or Prometheus cannot reach its metrics port."
          runbook_url: "file:///usr/share/blockstore/health.md#node-down"

      - alert: BlockstoreNodeUnreachable
        expr: max by (code, subject) (blockstore_health_fact{code=~"node-down|machine-down|link-cut|port-unreachable", muted="no"}) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Nodes cannot reach each other [{{ $labels.code }} {{ $labels.subject }}]"
          description: "Redundancy may be reduced. Check the daemon, its machine and both of its ports."
          runbook_url: "file:///usr/share/blockstore/health.md#{{ $labels.code }}"

      - alert: BlockstoreNodeEvicted
        expr: max by (code, subject) (blockstore_health_fact{code=~"node-evicted", muted="no"}) == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "A running node cannot serve [{{ $labels.code }} {{ $labels.subject }}]"
          description: "Its volumes have moved to other nodes. `blockstore cluster status` names the cause."
          runbook_url: "file:///usr/share/blockstore/health.md#{{ $labels.code }}"

      - alert: BlockstoreDiskUnhealthy
        expr: max by (code, subject) (blockstore_health_fact{code=~"disk-missing|disk-suspect|disk-slow|fragments-damaged", muted="no"}) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "A disk is missing, failing or slow [{{ $labels.code }} {{ $labels.subject }}]"
          description: "Check that the disk is mounted, and look at `dmesg` and `smartctl -a`."
          runbook_url: "file:///usr/share/blockstore/health.md#{{ $labels.code }}"

      - alert: BlockstoreSpaceLow
        expr: max by (code, subject) (blockstore_health_fact{code=~"disk-full|disk-nearly-full|usable-share-near|class-full|class-nearly-full", muted="no"}) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Disks are full or nearly full [{{ $labels.code }} {{ $labels.subject }}]"
          description: "Add disks or nodes, or delete data."
          runbook_url: "file:///usr/share/blockstore/health.md#{{ $labels.code }}"

      - alert: BlockstorePolicyBelowDefault
        expr: max by (code, subject) (blockstore_health_fact{code=~"policy-below-default", muted="no"}) == 1
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "A volume is less safe than a new one would be [{{ $labels.code }} {{ $labels.subject }}]"
          description: "Raise or confirm its storage policy with a command from `blockstore cluster status`."
          runbook_url: "file:///usr/share/blockstore/health.md#{{ $labels.code }}"

      - alert: BlockstoreBackupUnhealthy
        expr: max by (code, subject) (blockstore_health_fact{code=~"backup-.*|archive-.*", muted="no"}) == 1
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "A backup or archive needs attention [{{ $labels.code }} {{ $labels.subject }}]"
          description: "A scheduled backup failed or is late, or an archive could not be verified. Run `blockstore cluster status`."
          runbook_url: "file:///usr/share/blockstore/health.md#{{ $labels.code }}"

      - alert: BlockstoreExpiryStopped
        expr: max by (code, subject) (blockstore_health_fact{code=~"expiry-.*", muted="no"}) == 1
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "Expired objects are not deleted [{{ $labels.code }} {{ $labels.subject }}]"
          description: "The bucket's rules are unconfirmed, or their pass failed or is late. Run `blockstore cluster status`."
          runbook_url: "file:///usr/share/blockstore/health.md#{{ $labels.code }}"

      - alert: BlockstoreMirrorUnhealthy
        expr: max by (code, subject) (blockstore_health_fact{code=~"mirror-.*", muted="no"}) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "A mirror needs attention [{{ $labels.code }} {{ $labels.subject }}]"
          description: "Run `blockstore mirror status` at both sites."
          runbook_url: "file:///usr/share/blockstore/health.md#{{ $labels.code }}"

      - alert: BlockstoreQuotaNear
        expr: blockstore_volume_quota_used_bytes >= 0.9 * blockstore_volume_quota_bytes or (blockstore_volume_keys + blockstore_volume_quota_versions or blockstore_volume_keys) >= 0.9 * blockstore_volume_quota_objects
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Volume {{ $labels.volume }} has used 90% of a quota"
          description: "Writes that would exceed the quota fail. `blockstore cluster status` names the volume. Delete data or raise the quota."
          runbook_url: "file:///usr/share/blockstore/health.md#quota-near"
