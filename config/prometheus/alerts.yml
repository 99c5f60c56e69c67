# Alert rules for nodes, for Prometheus (rule_files). The expressions hold for a scrape of
# /api/v1/metrics under the job "bizra"; whoever names it otherwise changes it in the first rule.
# severity "page" is for somebody to get up for, "ticket" for the next morning.
groups:
  - name: bizra-node
    rules:
      - alert: BizraNodeDown
        expr: up{job="bizra"} == 0
        for: 1m
        labels:
          severity: page
        annotations:
          summary: Node {{ $labels.instance }} does not answer
          description: The scraper has had no answer for a minute. Callers have none either.
          action: >-
            Look whether the process runs (systemctl status, docker ps) and at its last error in the log,
            which says why it ended: exit code 1 is a critical actor that could not be kept alive, 2 is
            its configuration. If it runs, ask /livez from its own machine: an answer there means that
            the network or the token of the scraper is what is wrong.

      - alert: BizraCriticalActorFlapping
        expr: >-
          sum by (instance, actor) (increase(bizra_actor_restarts_total[10m])) > 3
          and on (instance, actor) bizra_actor_critical == 1
        labels:
          severity: page
        annotations:
          summary: Actor {{ $labels.actor }} of {{ $labels.instance }} keeps failing
          description: >-
            It was started again {{ printf "%.0f" $value }} times in ten minutes. When its budget is
            spent, the node ends.
          action: >-
            `bizra actors` says how it failed last, and the log has the reason of each failure. Reason
            "frozen" is a handler that waits or computes, "start" something it needs at the start, most
            often the disk. Save the log before you start the node again.

      - alert: BizraNodeDegraded
        expr: bizra_actor_up == 0
        for: 2m
        labels:
          severity: page
        annotations:
          summary: Actor {{ $labels.actor }} of {{ $labels.instance }} is down
          description: >-
            It has not run for two minutes. What it serves is answered with 503; the rest of the node
            works.
          action: >-
            `bizra actors` has its last failure. It is tried again every half minute, so mend the cause
            (a model file, a disk) and wait; nothing has to be started by hand.

      - alert: BizraActorStuck
        expr: bizra_actor_stuck == 1
        for: 1m
        labels:
          severity: ticket
        annotations:
          summary: A handler of {{ $labels.actor }} on {{ $labels.instance }} computes without end
          description: >-
            The watchdog sees a handler that does not return. A fresh actor took its place, but its
            thread is lost, and one core is busy.
          action: >-
            The log names the actor and since when. Once no thread is left the node stands still: start
            it again when there is a quiet moment, and report the log.

      - alert: BizraErrorRatio
        expr: >-
          sum by (instance) (rate(bizra_http_requests_total{status=~"5.."}[5m]))
          / sum by (instance) (rate(bizra_http_requests_total[5m])) > 0.05
          and sum by (instance) (increase(bizra_http_requests_total{status=~"5.."}[5m])) > 10
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} fails {{ $value | humanizePercentage }} of its requests"
          description: More than one in twenty has ended in 5xx for five minutes.
          action: >-
            Group bizra_http_requests_total by route and status. 503 with bizra_actor_busy_total rising is load, with
            bizra_actor_up at 0 an actor that is down, with bizra_store_writable at 0 the disk; 504 is a backend that
            is too slow; 500 has an error line in the log under the same request id.

      - alert: BizraSlowRequests
        expr: >-
          histogram_quantile(0.99, sum by (instance, le)
          (rate(bizra_http_request_seconds_bucket{route!~".*/(generate|ws|completions)"}[5m]))) > 1
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: Requests to {{ $labels.instance }} are slow
          description: >-
            One in a hundred of those that generate no text takes more than a second
            ({{ $value | humanizeDuration }}).
          action: >-
            bizra_actor_wait_seconds says where they wait, bizra_actor_handle_seconds who works. If all are slow, look
            at the processor and the disk of the machine; process_cpu_seconds_total says whether it is
            the node that computes.

      - alert: BizraQueueNearlyFull
        expr: bizra_actor_waiting / bizra_actor_waiting_max > 0.8
        for: 2m
        labels:
          severity: ticket
        annotations:
          summary: The queue of {{ $labels.actor }} on {{ $labels.instance }} is nearly full
          description: >-
            {{ $value | humanizePercentage }} of its places have been taken for two minutes. When all
            are, callers are answered 503 at once.
          action: >-
            More callers than it can serve, or something below it is slow: for "envelope" and "audit" the
            disk, for backends the model. Callers wait no shorter with more places
            (supervisor.actors.NAME.waiting_max); limit them with [http.rate], or add a node.

      - alert: BizraRefusalsSpike
        expr: >-
          sum by (instance, gate) (rate(bizra_gate_verdicts_total{outcome!~"passed|unavailable"}[5m]))
          > 4 * sum by (instance, gate)
          (rate(bizra_gate_verdicts_total{outcome!~"passed|unavailable"}[1h] offset 10m)) + 0.1
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: Gate {{ $labels.gate }} of {{ $labels.instance }} refuses much more than usual
          description: >-
            {{ $value | humanize }} refusals a second, more than four times those of the hour before.
          action: >-
            Either somebody tries what they may not, or a constitution or a model was changed. Group
            bizra_gate_verdicts_total by outcome, and compare `bizra constitution show` with what should be in
            force. One client alone can be held back with [http.rate].

      - alert: BizraDiskNearlyFull
        expr: >-
          bizra_store_free_bytes < 2 * bizra_store_free_min_bytes
          or predict_linear(bizra_store_free_bytes[6h], 24 * 3600) < bizra_store_free_min_bytes
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: The disk of {{ $labels.instance }} is nearly full
          description: >-
            {{ $value | humanize1024 }}B are free or will be in a day. Below store.free_bytes_min no
            envelope is made and no prompt answered (507).
          action: >-
            Make room on the disk of data_dir, limit the log of envelopes (store.log_days_max, store.log_bytes_max), or
            move to a larger disk (bizra backup, bizra restore). The node goes on by itself when there is room.
            Never remove node.redb or node.wal: they hold what the node has proven and which nonces it has seen.

      - alert: BizraStoreReadOnly
        expr: bizra_store_writable == 0
        labels:
          severity: page
        annotations:
          summary: The store of {{ $labels.instance }} takes no more writes
          description: >-
            A write failed, and the disk has taken none since. Nothing is sealed or consumed until it does; the node
            then goes on by itself.
          action: >-
            The log and /health say which write failed and why. Look at the disk (df, dmesg, smartctl). What was
            acknowledged is safe.

      - alert: BizraAuditUnavailable
        expr: increase(bizra_audit_records_total{outcome="failed"}[5m]) > 0
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} cannot write its audit record"
          description: >-
            Every privileged call is refused with 503 AUDIT_UNAVAILABLE as long as it cannot be put on
            record.
          action: >-
            The error line of a refused call has the reason: no room, or audit.log was changed by something
            else. `bizra audit verify` says whether records are missing. If so, keep the files as evidence
            before anything else.

      - alert: BizraLogLinesDropped
        expr: increase(bizra_log_lines_dropped_total[15m]) > 0
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} drops log lines"
          description: Standard error was not read in time, so lines are missing from the log.
          action: >-
            Look at what reads it, such as the journal or the log driver of the container: its disk or its
            rate limit.

      - alert: BizraFilesNearlyUsedUp
        expr: process_open_fds / process_max_fds > 0.8
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} has nearly as many open files as it may"
          description: "{{ $value | humanizePercentage }} of them are in use. At the limit it accepts no connection."
          action: >-
            Compare with bizra_http_connections and bizra_ws_clients. If those are many, lower http.connections_max or
            raise the limit (LimitNOFILE, ulimit -n); if they are few, files leak: report it.
