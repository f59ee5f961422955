# Advisories of kube-apiserver and kube-controller-manager.
# Sources: the official CVE feed in kubernetes-sigs/cve-feed-osv (to November 2024), golang/vulndb (to August 2026),
# issues and pull requests of kubernetes/kubernetes, OSV and GitHub advisory records, and announcements on oss-security
# (September to November 2026).
- id: CVE-2015-5305
  summary: an object name with `..` escaped its prefix in etcd
  tests: [control-plane/apiserver/src/tests/tenancy.rs::names_and_continue_tokens_do_not_traverse_storage_keys]
- id: CVE-2015-7528
  summary: a crafted container name read the logs of another pod
  tests: [control-plane/api/src/stream/options.rs::the_container_has_to_be_clear]
- id: CVE-2016-1905
  summary: admission did not see the result of a patch
  tests: [control-plane/apiserver/src/tests/webhooks/requests.rs::a_patch_is_admitted_with_its_result_and_the_stored_object]
- id: CVE-2016-1906
  summary: editing a BuildConfig allowed a restricted build strategy
  not_applicable: BuildConfig is OpenShift's and is not served
- id: CVE-2016-7075
  summary: the user was taken from another certificate of the chain than the leaf
  tests: [control-plane/src/server/abuse_tests.rs::the_user_is_the_leaf_and_is_verified_at_each_handshake]
- id: CVE-2017-1000056
  summary: any user could use any PodSecurityPolicy
  not_applicable: PodSecurityPolicy is not served; Pod Security depends only on the namespace's labels
- id: CVE-2017-1002100
  summary: provisioned Azure disks were publicly readable
  not_applicable: the controllers have no in-tree provisioner or cloud provider, and no client but that of the API
- id: CVE-2018-1002102
  summary: the server followed a kubelet's redirect of a stream with its own credentials
  not_applicable: logs, exec and attach are frames on the node's gRPC session, which has no redirects
- id: CVE-2018-1002105
  summary: a failed upgrade left the client an authenticated tunnel to the backend
  tests:
    - control-plane/apiserver/src/tests/streams.rs::a_failed_upgrade_neither_redirects_nor_leaves_a_tunnel
    - control-plane/apiserver/src/tests/aggregation.rs::a_failed_upgrade_leaves_no_tunnel_to_the_backend
- id: CVE-2019-9512
  summary: a flood of HTTP/2 pings queued replies without bound
  tests: [control-plane/src/server/abuse_tests.rs::pings_are_not_read_faster_than_their_replies]
- id: CVE-2019-9514
  summary: a flood of invalid HTTP/2 requests queued resets without bound
  tests: [control-plane/src/server/abuse_tests.rs::a_flood_of_resets_ends_the_connection]
- id: CVE-2019-11247
  summary: a role in one namespace reached cluster-scoped custom resources
  tests: [control-plane/apiserver/src/tests/custom.rs::a_cluster_scoped_object_has_no_namespace]
- id: CVE-2019-11250
  summary: verbose logs contained bearer tokens
  not_applicable: no log statement prints request headers or a token at any level; join tokens are logged by their public ID
- id: CVE-2019-11252
  summary: errors of AzureFile and CephFS mounts contained credentials
  not_applicable: neither in-tree volume type is mounted, and their Secrets are never read
- id: CVE-2019-11253
  summary: a small YAML or JSON body exhausted memory (here through the reports of duplicate and unknown fields)
  tests:
    - control-plane/apiserver/src/tests/exhaustion.rs::yaml_aliases_and_json_nesting_are_bounded
    - control-plane/apiserver/src/tests/exhaustion.rs::reports_of_duplicate_and_unknown_fields_are_bounded
  affected: true
- id: CVE-2019-11254
  summary: a crafted YAML body took excessive CPU time to parse
  tests:
    - control-plane/apiserver/src/tests/exhaustion.rs::yaml_aliases_and_json_nesting_are_bounded
    - control-plane/apiserver/src/tests/depth.rs::deep_yaml_is_refused_by_apply
- id: CVE-2019-16276
  summary: a space in a header name smuggled an identity past an authenticating proxy
  not_applicable: X-Remote-* headers are no login; only certificates and bearer tokens are
- id: CVE-2019-1002100
  summary: a JSON patch exhausted CPU and memory
  tests:
    - proto/kube-types/src/patch/json.rs::copies_are_bounded
    - proto/kube-types/src/patch/json.rs::operations_are_bounded
    - control-plane/apiserver/src/tests/depth.rs::intermediate_results_of_a_json_patch_are_bounded
- id: CVE-2020-8552
  summary: clients chose metric labels and so exhausted memory (here by the path, without credentials)
  tests: [control-plane/apiserver/src/tests/exhaustion.rs::a_client_cannot_choose_the_labels_of_metrics]
  affected: true
- id: CVE-2020-8554
  summary: a Service's externalIPs or load-balancer status intercepted traffic to any address
  tests:
    - control-plane/apiserver/src/tests/addresses.rs::reserved_addresses_are_refused_in_every_field
    - control-plane/apiserver/src/tests/addresses.rs::a_load_balancer_address_belongs_to_one_namespace
    - control-plane/apiserver/src/tests/addresses.rs::new_external_ips_can_be_denied
  affected: true
  accepted: externalIPs may name any address that is not reserved, unless denyServiceExternalIPs is set
- id: CVE-2020-8555
  summary: volume and StorageClass parameters made the controller manager request any URL
  not_applicable: the controllers have no in-tree provisioner or cloud provider, and no client but that of the API
- id: CVE-2020-8559
  summary: a backend's redirect of an upgrade reached the client (here through pods/proxy and services/proxy)
  tests:
    - control-plane/apiserver/src/tests/streams.rs::a_failed_upgrade_neither_redirects_nor_leaves_a_tunnel
    - control-plane/apiserver/src/tests/aggregation.rs::a_failed_upgrade_leaves_no_tunnel_to_the_backend
  affected: true
  accepted: as in Kubernetes, a pod can redirect a proxied request that is no upgrade; do not follow such redirects with credentials
- id: CVE-2020-8561
  summary: the server followed a webhook's redirect into its own network
  tests: [control-plane/apiserver/src/tests/outbound.rs::calls_are_bounded_and_not_redirected]
- id: CVE-2020-8562
  summary: DNS rebinding of a node's host name bypassed the proxy's address filter
  tests: [control-plane/apiserver/src/tests/streams.rs::the_proxies_do_not_dial_an_address_from_a_status]
- id: CVE-2020-8563
  summary: verbose logs contained vSphere credentials
  not_applicable: the controllers have no in-tree provisioner or cloud provider, and no client but that of the API
- id: CVE-2020-8565
  summary: the most verbose logs still contained bearer tokens
  not_applicable: no log statement prints request headers or a token at any level; join tokens are logged by their public ID
- id: CVE-2020-8566
  summary: verbose logs contained Ceph RBD secrets
  not_applicable: the controllers have no in-tree provisioner or cloud provider, and no client but that of the API
- id: CVE-2021-25735
  summary: validating webhooks saw new values in the old object of a Node update
  tests: [control-plane/apiserver/src/tests/webhooks/requests.rs::a_patch_is_admitted_with_its_result_and_the_stored_object]
- id: CVE-2021-25737
  summary: EndpointSlices could name loopback and link-local addresses
  tests: [control-plane/apiserver/src/tests/tenancy.rs::an_endpoint_is_no_loopback_or_link_local_address]
- id: CVE-2021-25740
  summary: written endpoints make a load balancer or ingress forward to another namespace's pods
  tests: [control-plane/apiserver/src/tests/tenancy.rs::the_roles_for_tenants_do_not_write_endpoints]
  accepted: a user who may write Endpoints or EndpointSlices can do this; grant that only to trusted controllers
- id: CVE-2022-3162
  summary: path traversal in a list reached objects of another resource
  tests: [control-plane/apiserver/src/tests/tenancy.rs::names_and_continue_tokens_do_not_traverse_storage_keys]
- id: CVE-2022-3172
  summary: an extension server could redirect clients
  tests: [control-plane/apiserver/src/tests/aggregation.rs::the_proxy_authorizes_and_passes_only_the_real_identity]
- id: CVE-2022-3294
  summary: a Node's address led nodes/proxy into the server's own network
  tests: [control-plane/apiserver/src/tests/streams.rs::the_proxies_do_not_dial_an_address_from_a_status]
- id: CVE-2023-2727
  summary: ephemeral containers bypassed ImagePolicyWebhook
  not_applicable: there is no ImagePolicyWebhook plugin; pods/ephemeralcontainers passes through the whole admission chain
- id: CVE-2023-2728
  summary: ephemeral containers bypassed an account's mountable Secrets
  tests: [control-plane/apiserver/src/tests/admission/secrets.rs::a_new_ephemeral_container_uses_only_listed_secrets]
  affected: true
- id: CVE-2023-39325
  summary: HTTP/2 rapid reset against Go's server, and so kube-apiserver
  tests: [control-plane/src/server/abuse_tests.rs::a_flood_of_resets_ends_the_connection]
- id: CVE-2023-44487
  summary: HTTP/2 requests that are cancelled at once evade the limit on streams
  tests:
    - control-plane/src/server/abuse_tests.rs::a_flood_of_resets_ends_the_connection
    - control-plane/src/connections/tests.rs::an_anonymous_connection_ends_even_while_busy
- id: CVE-2024-0793
  summary: an autoscaler without behavior.scaleUp crashed the controller manager
  tests: [control-plane/controllers/src/workload/autoscaler/tests.rs::a_behavior_may_lack_either_direction]
- id: CVE-2024-3177
  summary: envFrom bypassed an account's mountable Secrets
  tests:
    - control-plane/apiserver/src/tests/admission/secrets.rs::a_pod_uses_only_the_secrets_that_its_account_lists
    - control-plane/apiserver/src/tests/admission/secrets.rs::the_mirror_annotation_lifts_no_limit_of_an_account
  affected: true
- id: CVE-2024-7598
  summary: deleting a namespace removed its NetworkPolicies before its pods
  tests: [control-plane/controllers/tests/cluster/namespace.rs::network_policies_outlast_the_pods_of_a_terminating_namespace]
- id: CVE-2025-4563
  summary: a node's mirror pod could refer to ResourceClaims (here to other objects, and a pod's status to claims)
  tests:
    - control-plane/apiserver/src/tests/admission/node_restriction.rs::a_mirror_pod_refers_to_no_api_object
    - control-plane/apiserver/src/tests/admission/node_restriction.rs::a_node_only_reports_on_and_removes_its_own_pods
  affected: true
- id: CVE-2025-5187
  summary: a node deleted itself, and so its taints, by adding an owner reference
  tests: [control-plane/apiserver/src/tests/admission/node_restriction.rs::a_node_cannot_give_itself_an_owner_or_shed_its_taints]
- id: CVE-2025-13281
  summary: a Portworx StorageClass made the controller manager request any URL
  not_applicable: the controllers have no in-tree provisioner or cloud provider, and no client but that of the API
- id: CVE-2026-2270
  summary: a forged ControllerRevision made a StatefulSet create a pod in another namespace
  tests: [control-plane/controllers/tests/cluster/stateful_set.rs::a_forged_revision_creates_no_pod_in_another_namespace]
- id: CVE-2026-35469
  summary: counts and lengths in a SPDY frame were allocated unchecked
  tests: [proto/streaming/src/spdy/frame.rs::counts_and_lengths_allocate_nothing_beyond_the_frame]
- id: GHSA-74fp-r6jw-h4mp
  summary: deeply nested JSON recursed without bound
  tests: [control-plane/apiserver/src/tests/exhaustion.rs::yaml_aliases_and_json_nesting_are_bounded]
