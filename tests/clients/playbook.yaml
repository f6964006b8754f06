# The modules of kubernetes.core, except those that run Helm.
- hosts: localhost
  gather_facts: false
  collections: [kubernetes.core]
  vars:
    ns: "{{ lookup('env', 'NAMESPACE') }}"
    map: {apiVersion: v1, kind: ConfigMap, metadata: {name: shared, namespace: "{{ ns }}"}}
    web:
      apiVersion: apps/v1
      kind: Deployment
      metadata: {name: web, namespace: "{{ ns }}"}
      spec:
        selector: {matchLabels: {app: web}}
        template:
          metadata: {labels: {app: web}}
          spec: {terminationGracePeriodSeconds: 0, containers: [{name: c, image: "busybox:1", command: [sleep, "1000"]}]}
  tasks:
    - k8s_cluster_info:
      register: info
      failed_when: "'apps/v1' not in info.apis"
    - k8s: {definition: "{{ web }}", apply: true, wait: true, wait_sleep: 1}
    - name: Applying again changes nothing
      k8s: {definition: "{{ web }}", apply: true}
      register: again
      failed_when: again.changed
    - k8s: {definition: "{{ web | combine({'spec': {'template': {'metadata': {'labels': {'new': 'a'}}}}}, recursive=true) }}", wait: true, wait_sleep: 1}
    - k8s_rollback: {api_version: apps/v1, kind: Deployment, name: web, namespace: "{{ ns }}"}
    - k8s_scale: {api_version: apps/v1, kind: Deployment, name: web, namespace: "{{ ns }}", replicas: 2, wait_sleep: 1, wait_timeout: 120}
    - k8s: {definition: "{{ web }}", state: absent, wait: true, wait_sleep: 1, delete_options: {propagationPolicy: Foreground}}
    - k8s: {definition: "{{ map | combine({'data': {'by': 'one'}}) }}", apply: true, server_side_apply: {field_manager: one}}
    - name: Another manager has a conflict
      k8s: {definition: "{{ map | combine({'data': {'by': 'two'}}) }}", apply: true, server_side_apply: {field_manager: two, force_conflicts: false}}
      register: conflict
      failed_when: "'conflict' not in conflict.msg | default('')"
    - k8s_json_patch: {kind: ConfigMap, name: shared, namespace: "{{ ns }}", patch: [{op: add, path: /data/more, value: a}]}
    - name: Check mode deletes nothing
      k8s: {definition: "{{ map }}", state: absent}
      check_mode: true
    - k8s_info: {kind: ConfigMap, name: shared, namespace: "{{ ns }}"}
      register: read
      failed_when: "read.resources[0].data != {'by': 'one', 'more': 'a'}"
    - k8s_service: {name: web, namespace: "{{ ns }}", ports: [{port: 80}], selector: {app: web}}
    - k8s: {kind: Service, name: web, namespace: "{{ ns }}", state: absent, wait: true}
    - k8s_log: {name: talker, namespace: "{{ ns }}", previous: false, tail_lines: 1}
      register: log
      failed_when: log.log_lines[0] != 'tick'
    - k8s_cp: {pod: talker, namespace: "{{ ns }}", content: honey, remote_path: /copied}
    - k8s_exec: {pod: talker, namespace: "{{ ns }}", command: cat /copied}
      register: run
      failed_when: run.stdout != 'honey' or run.rc != 0
    - name: A node without a kubelet, to be drained
      k8s: {definition: {apiVersion: v1, kind: Node, metadata: {name: "{{ ns }}"}, spec: {taints: [{key: none, effect: NoSchedule}]}}}
    - block:
        - k8s_taint: {name: "{{ ns }}", taints: [{key: a, effect: PreferNoSchedule}]}
        - k8s:
            definition:
              apiVersion: v1
              kind: Pod
              metadata: {name: drained, namespace: "{{ ns }}"}
              spec: {nodeName: "{{ ns }}", terminationGracePeriodSeconds: 0, containers: [{name: c, image: "busybox:1"}]}
        - k8s_drain: {name: "{{ ns }}", delete_options: {force: true, ignore_daemonsets: true, wait_timeout: 60, wait_sleep: 1}}
        - k8s_info: {kind: Pod, name: drained, namespace: "{{ ns }}"}
          register: left
          failed_when: left.resources | length > 0
      always:
        - k8s: {kind: Node, name: "{{ ns }}", state: absent}
