# Sends a node's container logs to an OTLP receiver with Fluent Bit. See docs/guides/operations/logging.md.
parsers:
  # NAMESPACE_POD_UID/CONTAINER/RESTARTS.log
  - name: skep_file
    format: regex
    regex: /(?<namespace>[^\/_]+)_(?<pod>[^\/_]+)_(?<uid>[^\/_]+)\/(?<container>[^\/]+)\/\d+\.log$/

pipeline:
  inputs:
    - name: tail
      tag: pods
      path: ${SKEP_POD_LOGS}/*/*/*.log
      path_key: file
      db: ${SKEP_STATE_DIR}/fluent-bit.db
      read_from_head: true
      refresh_interval: 5
      # Joins the lines that the runtime has split.
      multiline.parser: cri

  filters:
    - name: parser
      match: pods
      key_name: file
      parser: skep_file
      reserve_data: true
    # Attribute names match the other configs. The record keeps its own timestamp.
    - name: modify
      match: pods
      rename:
        - namespace k8s.namespace.name
        - pod k8s.pod.name
        - uid k8s.pod.uid
        - container k8s.container.name
      remove:
        - time
        - _p

  outputs:
    - name: opentelemetry
      match: pods
      host: ${SKEP_LOGS_HOST}
      port: ${SKEP_LOGS_PORT}
      logs_uri: ${SKEP_LOGS_PATH}
      logs_body_key: $log
      logs_body_key_attributes: true
