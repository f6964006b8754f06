//! The rows. Each is also a constant, which the code that charges the owner uses.

use crate::rule::{Budget, Custom, Owner, Pool, Queue, Quota, Rule, Share};

/// For waiters that another limit bounds, such as that on requests or on pods.
const UNLIMITED: usize = usize::MAX;

macro_rules! shares {
    ($($section:literal {
        $($(#[doc = $doc:literal])+
        $name:ident by $owner:ident in $source:literal: $rule:ident $fields:tt)+
    })+) => {
        $($($(#[doc = $doc])+
        pub const $name: $rule = $rule $fields;)+)+

        /// All rows.
        pub const ALL: &[Share] = &[$($(Share {
            name: stringify!($name),
            section: $section,
            description: concat!($($doc),+),
            owner: Owner::$owner,
            rule: Rule::$rule($name),
            source: $source,
        }),+),+];
    };
}

shares! {
    "The store" {
        /// Bytes of the objects in a namespace. The total is `--store-quota-mib`. Beyond its share,
        /// new objects and users' updates that add bytes get 403.
        STORED_BY_NAMESPACE by Namespace in "control/apiserver/src/write/share.rs": Budget {
            total: 8 << 30,
            divisor: 2,
        }

        /// Bytes of the objects that all nodes of one join token have written, from the same total.
        /// Beyond its share, their new objects get 403.
        STORED_BY_JOINED_NODES by Credential in "control/apiserver/src/write/share.rs": Budget {
            total: STORED_BY_NAMESPACE.total,
            divisor: 2,
        }

        /// Bytes of the objects that one node has written, or one join token with the records of
        /// its certificates. Each credential has this total, which it divides among namespaces and
        /// the cluster scope. Further objects get 403.
        STORED_BY_CREDENTIAL by Credential in "control/apiserver/src/write/share.rs": Budget {
            total: 64 << 20,
            divisor: 2,
        }
    }

    "Servers" {
        /// Imported Services and endpoints, up to the quota of each ClusterLink. Further ones are
        /// skipped with an Event.
        IMPORTS by Cluster in "control/controllers/src/multicluster/quota.rs": Custom {
            test: "imported_services_keep_their_room",
            maps: &[],
        }

        /// Connections that have not authenticated, at any port. The source that has the most loses
        /// its oldest.
        ANONYMOUS_CONNECTIONS by Source in "lib/https/src/pool.rs": Custom {
            test: "a_source_that_floods_evicts_its_own_connections",
            maps: &[],
        }

        /// Authenticated connections. Requests on further ones get 429.
        CONNECTIONS by Credential in "lib/https/src/connection.rs": Custom {
            test: "users_behind_one_address_have_a_share_each_and_leave_the_reserve",
            maps: &[],
        }

        /// Watches. Those of the control plane are not counted. Further ones get 429.
        API_WATCHES by Credential in "control/apiserver/src/limits.rs": Quota {
            total: 500_000,
            owner: 10_000,
        }

        /// Log, exec, attach, port-forward and proxy requests, at most 1/16 of the limit of open
        /// files. The logs of many pods count once for each node. Further ones get 429.
        API_STREAMS by Credential in "control/apiserver/src/limits.rs": Quota {
            total: 10_000,
            owner: 1_000,
        }

        /// Bytes of requests in progress: their bodies and the objects that they address. Further
        /// requests get 429.
        API_REQUEST_BYTES by Credential in "control/apiserver/src/limits.rs": Quota {
            total: 2 << 30,
            owner: 256 << 20,
        }

        /// Bytes of lists and watches that clients have yet to read. Beyond its share, responses
        /// are aborted.
        API_RESPONSE_BYTES by Credential in "control/apiserver/src/limits.rs": Quota {
            total: 2 << 30,
            owner: 256 << 20,
        }

        /// Threads for expensive requests: one for each CPU, and at least two.
        API_THREADS by Credential in "control/apiserver/src/limits/cpu.rs": Pool {
            permits: 2,
            owner_permits: 1,
            owner_waiters: UNLIMITED,
        }

        /// Work that writes cause on all nodes: large Services, policies and routes, and the labels
        /// of pods beside large policies. The next such write in that namespace waits.
        NETWORK_WRITES by Credential in "control/apiserver/src/write/pacing.rs": Custom {
            test: "relabeling_beside_large_policies_delays_only_that_user_in_that_namespace",
            maps: &[],
        }

        /// Reconciles of each controller.
        RECONCILES by Namespace in "lib/reconcile/src/state.rs": Queue {}

        /// Searches for the objects whose selectors match a changed object.
        SELECTOR_SEARCHES by Namespace in "lib/reconcile/src/work_queue.rs": Pool {
            permits: 2,
            owner_permits: 1,
            owner_waiters: 1_024,
        }

        /// Events that wait to be written. When the queue is long, only a namespace with many loses
        /// further ones.
        EVENTS by Namespace in "lib/informer/src/recorder.rs": Custom {
            test: "a_namespace_that_fills_the_queue_neither_drops_nor_delays_other_events",
            maps: &[],
        }

        /// Deletions of terminated pods.
        POD_COLLECTION by Namespace in "control/controllers/src/podgc.rs": Queue {}

        /// Scheduling attempts for pods of one priority.
        SCHEDULING by Namespace in "control/scheduler/src/queue/ready.rs": Queue {}

        /// Bindings that continue after a pod has waited, for example for its volumes.
        RESUMED_BINDINGS by Namespace in "control/scheduler/src/run.rs": Pool {
            permits: 128,
            owner_permits: 64,
            owner_waiters: UNLIMITED,
        }

        /// Reads of the network stream's state, for a node or for a namespace.
        STREAM_STATE by Node in "control/netserver/src/hub.rs": Pool {
            permits: 1,
            owner_permits: 1,
            owner_waiters: UNLIMITED,
        }

        /// First updates of the network stream. After a restart, all nodes ask at once.
        STREAM_SYNCS by Node in "control/netserver/src/hub.rs": Pool {
            permits: 16,
            owner_permits: 1,
            owner_waiters: 64,
        }

        /// Requests to wake a Service. The client's namespace is charged if it is a pod, and
        /// otherwise the Service's. Nodes repeat further ones.
        WAKES by Namespace in "control/netserver/src/wake.rs": Pool {
            permits: 16,
            owner_permits: 4,
            owner_waiters: 256,
        }

        /// Bytes of the policies that stay decoded for a minute after such a request. Further ones
        /// are decoded for each request, in its turn.
        WAKE_POLICIES by Namespace in "control/netserver/src/wake/decoded.rs": Budget {
            total: 16 << 20,
            divisor: 2,
        }

        /// Previews and suggestions of policies.
        PREVIEWS by Namespace in "control/netserver/src/preview.rs": Pool {
            permits: 3,
            owner_permits: 1,
            owner_waiters: 64,
        }

        /// The dashboard's checks of Services, Ingresses and policies. Those of the whole cluster
        /// count as one namespace. Beyond its share, pages show the last report.
        DASHBOARD_CHECKS by Namespace in "control/dashboard/src/check.rs": Pool {
            permits: 3,
            owner_permits: 1,
            owner_waiters: 8,
        }

        /// Requests of `skep net wait`. Further ones get 429.
        NET_WAITS by Namespace in "control/netserver/src/site.rs": Pool {
            permits: 1_024,
            owner_permits: 128,
            owner_waiters: 64,
        }
    }

    "Pods on a node" {
        /// Image pulls.
        IMAGE_PULLS by Namespace in "node/kubelet/src/pools.rs": Pool {
            permits: 128,
            owner_permits: 16,
            owner_waiters: UNLIMITED,
        }

        /// Pulls of one image by one namespace, so that replicas leave pulls to other workloads.
        PULLS_OF_IMAGE by Namespace in "node/kubelet/src/pools.rs": Pool {
            permits: UNLIMITED,
            owner_permits: 4,
            owner_waiters: UNLIMITED,
        }

        /// Calls to create or start a container.
        CONTAINER_STARTS by Namespace in "node/kubelet/src/pools.rs": Pool {
            permits: 64,
            owner_permits: 16,
            owner_waiters: UNLIMITED,
        }

        /// Contents of generated volumes that are in memory.
        VOLUME_PAYLOADS by Namespace in "node/kubelet/src/pools.rs": Pool {
            permits: 4,
            owner_permits: 2,
            owner_waiters: UNLIMITED,
        }

        /// Watches of Secrets and ConfigMaps. Further objects are read once a minute, and for each
        /// start while the API is up.
        OBJECT_WATCHES by Namespace in "node/kubelet/src/pools.rs": Budget {
            total: 900,
            divisor: 2,
        }

        /// Reads of Secrets and ConfigMaps that precede a watch, or replace it.
        OBJECT_LISTS by Namespace in "node/kubelet/src/pools.rs": Pool {
            permits: 16,
            owner_permits: 4,
            owner_waiters: UNLIMITED,
        }

        /// Generation of RSA keys for pod certificates, which takes seconds of CPU time.
        RSA_KEYS by Namespace in "node/kubelet/src/pools.rs": Pool {
            permits: 1,
            owner_permits: 1,
            owner_waiters: UNLIMITED,
        }

        /// Pods that wait for other nodes. Each takes an HTTP/2 stream to the server.
        POD_WAITS by Namespace in "lib/netstream/src/client.rs": Pool {
            permits: 128,
            owner_permits: 110,
            owner_waiters: UNLIMITED,
        }

        /// Requests and streams on the kubelet API, at most 1/16 of the limit of open files.
        /// Further ones get 429.
        KUBELET_REQUESTS by Credential in "node/kubelet/src/server.rs": Quota {
            total: 4_096,
            owner: 256,
        }
    }

    "A node's network" {
        /// Table entries of Services. The largest Services are not served, and get an Event.
        SERVICE_ENTRIES by Namespace in "lib/netmodel/src/model.rs": Custom {
            test: "a_namespace_that_exceeds_its_entries_loses_its_largest_service_until_there_is_room",
            maps: &[],
        }

        /// Writes of changed Services.
        SERVICE_WRITES by Namespace in "lib/netstream/src/backlog.rs": Queue {}

        /// Peers and rows of policies. The largest policies allow nothing, and get an Event.
        POLICY_ENTRIES by Namespace in "lib/netmodel/src/policy/model/admit.rs": Custom {
            test: "a_namespace_with_too_many_identities_is_denied_alone",
            maps: &[],
        }

        /// Writes of new pods' policies.
        POLICY_WRITES by Namespace in "node/network/src/policy/tables.rs": Pool {
            permits: 1,
            owner_permits: 1,
            owner_waiters: UNLIMITED,
        }

        /// Pods that policies still know after a forced deletion. Further ones are unknown at once.
        TOMBSTONES by Node in "lib/netstream/src/tombstones.rs": Custom {
            test: "a_node_fills_only_its_own_share_until_the_tombstones_end",
            maps: &[],
        }

        /// SYNs and datagrams that wait for Services to wake. The client's namespace is charged if
        /// it is a local pod, and otherwise the Service's. Further packets are dropped, and TCP
        /// retransmits them.
        WAITING_PACKETS by Namespace in "node/network/src/sleep/queue.rs": Budget {
            total: 12_288,
            divisor: 2,
        }

        /// Services that scale to zero in a node's report to the controller. Further ones stay
        /// awake.
        ACTIVITY_REPORT by Namespace in "node/network/src/sleep/activity.rs": Custom {
            test: "a_namespace_with_many_services_leaves_room_in_the_report",
            maps: &[],
        }

        /// Events about invalid objects that wait to be written.
        PROBLEM_EVENTS by Namespace in "node/network/src/reporter.rs": Custom {
            test: "one_namespace_cannot_fill_the_queue",
            maps: &[],
        }

        /// Requests of `skep net` by the users of a namespace. After each, the node is idle for as
        /// long as it took. Further ones get 429.
        TENANT_INSPECTIONS by Namespace in "node/observe/src/tenant.rs": Pool {
            permits: 1,
            owner_permits: 1,
            owner_waiters: 8,
        }

        /// Turns of the DNS clients whose queries take long to answer.
        SLOW_DNS_CLIENTS by Namespace in "node/dns/src/interface.rs": Pool {
            permits: 1,
            owner_permits: 1,
            owner_waiters: UNLIMITED,
        }

        /// Queries that wait for one set of upstream DNS servers, at most 1/4 of the limit of open
        /// files. Further ones wait, and then get SERVFAIL.
        DNS_QUERIES by Namespace in "node/dns/src/upstream.rs": Pool {
            permits: 4_096,
            owner_permits: 256,
            owner_waiters: 4_096,
        }

        /// The log of DNS queries. A pod displaces only its own entries.
        DNS_QUERY_LOG by Pod in "node/dns/src/query_log.rs": Custom {
            test: "a_flood_of_names_displaces_neither_frequent_ones_nor_another_pod",
            maps: &[],
        }
    }

    "The datapath" {
        /// The connection table. A pod and its namespace are charged, and for a pod that the node
        /// does not know, its address and the namespace that it calls. Further connections come
        /// from the reserve.
        CONNECTION_TABLE by Namespace in "ebpf/programs/src/pipeline/track.rs": Custom {
            test: "the_remote_clients_of_one_namespace_leave_connections_to_those_of_another",
            maps: &["CONNTRACK", "CT_BUCKETS"],
        }

        /// The connection table's reserve, in small parts for each namespace, outside source, or
        /// destination of a node. Further connections are dropped as `table_full`.
        CONNECTION_RESERVE by Source in "ebpf/programs/src/pipeline/track.rs": Custom {
            test: "owners_that_fill_the_connection_table_together_leave_its_reserve_to_others",
            maps: &[],
        }

        /// The NAT ports to one destination. They end in a reserve for each namespace and source.
        /// Further connections are dropped as `nat_ports`.
        NAT_PORTS by Namespace in "ebpf/logic/src/port.rs": Custom {
            test: "a_namespace_leaves_nat_ports_to_another",
            maps: &[],
        }

        /// The privileged NAT ports to one destination, with the reserve 600 to 663.
        PRIVILEGED_PORTS by Namespace in "ebpf/logic/src/port.rs": Custom {
            test: "a_namespace_leaves_privileged_ports_to_another",
            maps: &[],
        }

        /// Packets for sleeping Services on their way to the daemon. A local pod's namespace is
        /// charged, and otherwise the Service. Further ones are dropped as `wait_full`.
        WAITING_RATE by Service in "ebpf/programs/src/slow_path/wait.rs": Custom {
            test: "a_namespace_with_many_flooded_services_leaves_room_for_another",
            maps: &["WAITING"],
        }

        /// The affinities and sessions of clients. The largest owner loses an idle entry.
        AFFINITIES by Namespace in "ebpf/programs/src/table/lru.rs": Custom {
            test: "the_clients_of_a_namespace_evict_no_affinity_and_no_session_of_another",
            maps: &["AFFINITY", "SESSIONS"],
        }

        /// Translations of UDP sockets, by network namespace. The largest owner loses an idle one.
        UDP_TRANSLATIONS by Pod in "ebpf/programs/src/table/lru.rs": Custom {
            test: "the_sockets_of_a_network_namespace_evict_no_translation_of_another",
            maps: &["UDP_ORIGIN"],
        }

        /// Fragmented datagrams. A local pod's namespace is charged. The largest owner loses one.
        FRAGMENTS by Source in "ebpf/programs/src/table/lru.rs": Custom {
            test: "a_source_evicts_no_fragment_of_another",
            maps: &["FRAGMENTS"],
        }

        /// New entries in the flow history, by sending pod or node. Further flows are counted as
        /// `flow_not_kept`.
        FLOW_HISTORY by Pod in "ebpf/abi/src/event.rs": Custom {
            test: "a_scan_does_not_displace_the_flows_of_others",
            maps: &["RECENT"],
        }

        /// The same for outside clients. Beyond a shared rate, the Service or address that they
        /// call has a small one of its own.
        OUTSIDE_FLOW_HISTORY by Service in "ebpf/programs/src/table/rate.rs": Custom {
            test: "the_outside_clients_of_a_service_leave_the_history_to_those_of_another",
            maps: &[],
        }

        /// The second half of the buffer of flow events, by sending pod or node, or else by
        /// receiver. Further events are counted as `flow_event_lost`.
        FLOW_EVENTS by Pod in "ebpf/programs/src/table/rate.rs": Custom {
            test: "a_sender_leaves_room_for_the_flow_events_of_another",
            maps: &["FLOW_EVENTS"],
        }

        /// New pairs in traffic accounting. Beyond a shared rate, a local pod's namespace is
        /// charged, and otherwise the receiver. Further ones are counted as `traffic_not_kept`.
        TRAFFIC_PAIRS by Namespace in "ebpf/programs/src/table/rate.rs": Custom {
            test: "the_pairs_of_a_namespace_leave_traffic_accounting_to_another",
            maps: &["TRAFFIC"],
        }

        /// The connection counts of backends, for least connections. The largest owner loses one.
        BACKEND_COUNTS by Namespace in "ebpf/programs/src/table/backend.rs": Custom {
            test: "the_backends_of_a_namespace_evict_no_connection_count_of_another",
            maps: &["CONNECTIONS"],
        }

        /// Stats, round-robin positions and flood states. Their maps grow with the Services, so
        /// each one that is served has room.
        SERVICE_COUNTERS by Service in "node/bpf/src/loader/grow.rs": Custom {
            test: "the_maps_by_service_have_room_for_every_service",
            maps: &["FLOODS", "ROUND_ROBIN", "SVC_STATS"],
        }

        /// Hit counters, which are added together with their rules. The largest owner loses some.
        RULE_COUNTERS by Namespace in "node/bpf/src/datapath/policy/hits.rs": Custom {
            test: "the_rules_of_a_namespace_leave_hit_counters_to_another",
            maps: &["POLICY_HITS"],
        }
    }

    "An ingress proxy" {
        /// Entries of routes. The largest objects answer 500, and get an Event.
        ROUTE_ENTRIES by Namespace in "node/ingress/src/routes.rs": Custom {
            test: "the_largest_part_of_a_full_namespace_is_closed_until_there_is_room",
            maps: &[],
        }

        /// Endpoints. The largest Services keep 8 for each port, and get an Event.
        PROXY_ENDPOINTS by Namespace in "node/ingress/src/endpoints.rs": Custom {
            test: "a_service_and_a_namespace_have_budgets_of_endpoints",
            maps: &[],
        }

        /// Updates of routes.
        ROUTE_UPDATES by Namespace in "node/ingress/src/feeder.rs": Queue {}

        /// Requests in progress. Further ones get 429.
        PROXY_REQUESTS by Source in "node/proxy/src/state.rs": Custom {
            test: "a_few_sources_do_not_use_up_a_public_quota",
            maps: &[],
        }

        /// Threads for rules that are expensive to match: one for each worker, and at least two.
        /// Further requests get 503.
        SLOW_MATCHES by Namespace in "node/proxy/src/tables.rs": Pool {
            permits: 2,
            owner_permits: 1,
            owner_waiters: 1_024,
        }

        /// Hashing of passwords for basic authentication. Further requests get 503.
        PASSWORD_HASHES by Namespace in "node/proxy/src/basic_auth.rs": Pool {
            permits: 2,
            owner_permits: 1,
            owner_waiters: 4_096,
        }

        /// Mirrored requests. Further ones are not mirrored.
        MIRRORS by Namespace in "node/proxy/src/forward.rs": Pool {
            permits: 1_024,
            owner_permits: 256,
            owner_waiters: 256,
        }

        /// DNS lookups. Requests for further ones get 500.
        PROXY_LOOKUPS by Namespace in "node/proxy/src/names.rs": Pool {
            permits: 64,
            owner_permits: 8,
            owner_waiters: 256,
        }

        /// Bytes of memory for the request bodies that are being buffered. Each is charged up to
        /// 128 KiB before it is read. Further requests get 503.
        UPLOAD_MEMORY by Namespace in "node/proxy/src/spool.rs": Budget {
            total: 1 << 30,
            divisor: 2,
        }

        /// The same bytes, by client.
        CLIENT_UPLOAD_MEMORY by Source in "node/proxy/src/spool.rs": Budget {
            total: UPLOAD_MEMORY.total,
            divisor: 6,
        }

        /// Files and disk space for request bodies, which are also charged to the client. Further
        /// bodies are streamed, or get 503 if they have no length.
        UPLOAD_FILES by Namespace in "node/proxy/src/spool.rs": Custom {
            test: "namespaces_and_clients_get_a_share_of_what_the_others_leave",
            maps: &[],
        }

        /// Threads that read and write those files.
        UPLOAD_THREADS by Namespace in "node/proxy/src/spool.rs": Pool {
            permits: 16,
            owner_permits: 4,
            owner_waiters: UNLIMITED,
        }

        /// Lines of the access log that wait for the disk.
        ACCESS_LOG by Namespace in "node/proxy/src/access_log.rs": Queue {}
    }
}
