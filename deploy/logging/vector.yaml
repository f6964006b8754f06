# Sends a node's container logs to Loki with Vector. See docs/guides/operations/logging.md.
data_dir: ${SKEP_STATE_DIR}/vector

sources:
  files:
    type: file
    include: ["${SKEP_POD_LOGS}/*/*/*.log"]
    max_line_bytes: 1048576

transforms:
  records:
    type: remap
    inputs: [files]
    source: |
      # NAMESPACE_POD_UID/CONTAINER/RESTARTS.log
      . |= parse_regex!(.file, r'/(?P<namespace>[^/_]+)_(?P<pod>[^/_]+)_(?P<uid>[^/_]+)/(?P<container>[^/]+)/\d+\.log$')
      # TIME STREAM F|P TEXT
      record = parse_regex!(.message, r'^(?P<time>[^ ]+) (?P<stream>stdout|stderr) (?P<tag>[FP])[^ ]* ?(?P<text>.*)$')
      .timestamp = parse_timestamp!(record.time, "%+")
      .stream = record.stream
      .partial = record.tag == "P"
      .message = record.text

  # The runtime splits long lines.
  lines:
    type: reduce
    inputs: [records]
    group_by: [file, stream]
    merge_strategies:
      message: concat_raw
    ends_when: .partial == false

sinks:
  loki:
    type: loki
    inputs: [lines]
    endpoint: ${SKEP_LOGS_URL}
    encoding:
      codec: text
    labels:
      job: skep
      namespace: "{{ namespace }}"
      pod: "{{ pod }}"
      container: "{{ container }}"
