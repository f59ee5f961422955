# What a tenant or a node can write and Pintle acts on for others; docs/security.md has the threat model.
# A row has `input`, `writer` (tenant or node), `used_for`, `guard` and `tests` (FILE::FUNCTION).
# `accepted` is the risk that remains. `affected: true` means that a release had no such guard.

# Nodes
- input: Node status.addresses, set to the apiAddress
  writer: node
  used_for: announcing the API by ARP and BGP
  guard: Admission refuses it, and no peer's address keeps a server from announcing.
  affected: true
  tests:
    - control-plane/apiserver/src/tests/admission/inputs.rs::a_node_cannot_report_an_announced_address_as_its_own
    - agent/datapath/src/network/announce/plan/tests.rs::a_peer_that_reports_an_address_does_not_withdraw_it
- input: Node status.addresses, set to a LoadBalancer address
  writer: node
  used_for: announcing Services by ARP and BGP
  guard: Admission refuses it. Announcers ignore it, except in a BGP CIDR that also has their own address.
  affected: true
  tests:
    - control-plane/apiserver/src/tests/admission/inputs.rs::a_node_cannot_report_an_announced_address_as_its_own
    - agent/datapath/src/network/announce/plan/tests.rs::a_peer_that_reports_an_address_does_not_withdraw_it
    - agent/datapath/src/reconcile/bgp/plan/tests.rs::the_address_of_a_peer_is_withheld_only_among_the_nodes_own
- input: Node status.addresses and the links in pintle.io/announces, set to free addresses
  writer: node
  used_for: allocating LoadBalancer addresses, and checking a new apiAddress
  guard: An allocated address stays with its Service.
  accepted: A node can keep free addresses from being allocated, as any host on the LAN can occupy them.
  tests:
    - control-plane/controllers/tests/cluster/load_balancer.rs::a_node_inside_a_range_keeps_its_address
- input: Node status.addresses, inside a podCIDR
  writer: node
  used_for: routes to pods
  guard: Peers ignore the address.
  tests:
    - agent/datapath/src/network/pod_cidrs/tests.rs::a_reported_address_takes_no_cidr_from_its_owner
- input: Node status.addresses, set to another node's
  writer: node
  used_for: the allowed IPs of WireGuard peers
  guard: The address stays with the peer that has it in the kernel.
  accepted: A peer that starts meanwhile gives it to neither node, and reports that.
  tests:
    - agent/datapath/src/network/wireguard/plan.rs::an_older_node_cannot_take_an_address_even_during_a_rotation
    - agent/datapath/src/network/wireguard/plan.rs::contested_addresses_and_keys_go_to_no_new_peer
- input: Node status.addresses of type ExternalIP
  writer: node
  used_for: the destination of that node's VXLAN and WireGuard packets
  guard: Peers ignore one that is unroutable or in the pod CIDR. It is never an allowed IP or a reserved address.
  tests:
    - agent/datapath/src/network/pod_cidrs/tests.rs::an_external_ip_is_only_the_endpoint_of_its_own_node_across_nat
- input: Node annotation pintle.io/observed-address
  writer: node
  used_for: a message of pintle status
  guard: Only an IP address is read from it.
  tests:
    - tests/cluster/nat.rs::status_names_nat_until_the_node_states_its_address
- input: names and addresses in a CertificateSigningRequest
  writer: node
  used_for: serving and client certificates
  guard: Admission checks the subject, and the approver and signer the names of other nodes and of servers.
  accepted: A node that reports another's address holds up that node's serving certificate.
  tests:
    - control-plane/apiserver/src/tests/admission/node_restriction.rs::leases_slices_and_signing_requests_name_their_node
    - control-plane/src/signer/approval.rs::a_node_gets_a_certificate_only_for_itself
    - control-plane/tests/servers/kubectl/access.rs::signers_issue_no_identity_of_another_node_or_a_server
- input: the name of a Node
  writer: node
  used_for: every permission of a node
  guard: A name is bound to the key that first joined with it.
  tests:
    - control-plane/src/join/name_tests.rs::a_name_belongs_to_its_first_key_until_the_node_is_deleted
    - control-plane/apiserver/src/tests/nodes.rs::a_node_reads_and_writes_only_its_own
- input: Node spec.podCIDRs
  writer: node
  used_for: routes and NetworkPolicy identities
  guard: Admission refuses it, and peers ignore one that overlaps.
  tests:
    - control-plane/apiserver/src/tests/admission/node_restriction.rs::a_node_cannot_choose_its_pod_cidr
    - agent/datapath/src/network/pod_cidrs/tests.rs::a_conflicting_pod_cidr_gets_no_route
- input: Node taints and ownerReferences
  writer: node
  used_for: keeping pods off a node
  guard: Admission refuses a change.
  tests:
    - control-plane/apiserver/src/tests/admission/node_restriction.rs::a_node_cannot_give_itself_an_owner_or_shed_its_taints
- input: Node labels
  writer: node
  used_for: node selectors of pods and BGPNeighbors
  guard: Admission refuses roles and node-restriction.kubernetes.io.
  accepted: Other labels attract pods, and the passwords of the BGPNeighbors that select them.
  tests:
    - control-plane/apiserver/src/tests/nodes.rs::a_node_does_not_choose_its_workloads
- input: Node label kubernetes.io/hostname, set to another node's
  writer: node
  used_for: the node affinity of built-in volumes
  guard: The scheduler also compares the node's name with the volume's local.pintle.io/node.
  affected: true
  tests:
    - control-plane/controllers/tests/cluster/local.rs::a_volume_is_provisioned_expanded_and_handed_to_its_node_for_deletion
- input: Node annotation pintle.io/wireguard-key
  writer: node
  used_for: WireGuard peers
  guard: Admission refuses another node's key, and peers ignore a duplicate.
  tests:
    - control-plane/apiserver/src/tests/cluster_config.rs::a_wireguard_key_must_be_valid_and_no_other_nodes
    - agent/datapath/src/network/wireguard/plan.rs::contested_addresses_and_keys_go_to_no_new_peer
- input: Node annotation pintle.io/announces, removed
  writer: node
  used_for: assigning addresses to agents that predate elections
  guard: A node without a report is chosen last, and never keeps an elected address.
  affected: true
  tests:
    - control-plane/controllers/tests/cluster/load_balancer.rs::a_node_that_withholds_its_report_does_not_end_an_election
- input: the subnets and terms in pintle.io/announces, and the session report that sets it
  writer: node
  used_for: whether an address is elected, and the name in pintle.io/announced-by
  guard: The nodes of a link elect the holder themselves; only reports of Ready nodes name it.
  accepted: A node can misname the holder, and withdraw an address that is in no node's subnet and that BGP does not announce.
  tests:
    - proto/kube-types/src/announce.rs::the_controller_assigns_only_what_nodes_cannot_elect
    - agent/datapath/src/network/announce/plan/tests.rs::only_the_link_with_the_subnet_announces_an_elected_address
- input: Node annotation pintle.io/bgp, and the session report that sets it
  writer: node
  used_for: whether a cordoned node may withdraw its routes
  guard: Only cordoned nodes act on it, and for a Local Service only if the reporter has an endpoint.
  accepted: While all other speakers are cordoned, a false report withdraws their routes.
  tests:
    - agent/datapath/src/reconcile/bgp/plan/tests.rs::a_cordoned_node_keeps_the_routes_that_no_other_node_has
- input: Node conditions and zone labels
  writer: node
  used_for: the rate of evictions in a zone
  guard: Each Node counts once.
  accepted: With a join token, enough NotReady Nodes slow or stop evictions, as in Kubernetes.
  tests:
    - control-plane/controllers/src/node/zones.rs::a_zone_that_mostly_failed_waits_or_goes_slowly_when_it_is_large
- input: Node status.volumesInUse
  writer: node
  used_for: detaching volumes
  guard: It holds only volumes that are attached to that node. Sessions cannot write volumesAttached.
  tests:
    - control-plane/controllers/src/storage/attach/plan/tests.rs::a_volume_in_use_is_detached_only_from_a_failed_node
    - control-plane/session/src/requests.rs::a_node_reports_the_volumes_in_use_but_not_the_attached_ones
- input: Node status.allocatable and the annotation local.pintle.io/disk
  writer: node
  used_for: placing pods and volumes, and the shares of Queues
  guard: A size limits only what is placed on that node.
  accepted: False sizes attract pods, and change which resource dominates a share.
  tests:
    - control-plane/controllers/tests/cluster/local.rs::of_two_expansions_only_the_one_that_fits_the_disk_is_carried_out
- input: a node's version and upgrade reports
  writer: node
  used_for: the order and completion of an upgrade
  guard: A failed or absent worker stops the command, which changes nothing else.
  accepted: The administrator must pass --skip for that worker.
  tests:
    - agent/upgrade/src/tests.rs::a_failed_machine_stops_the_roll_and_can_be_retried
    - agent/upgrade/src/tests.rs::a_wait_for_an_offline_worker_is_explained_and_ends_when_it_returns
- input: Leases and ResourceSlices
  writer: node
  used_for: heartbeats and device allocation
  guard: Admission and authorization restrict a node to its own.
  tests:
    - control-plane/apiserver/src/tests/admission/node_restriction.rs::leases_slices_and_signing_requests_name_their_node
    - control-plane/tests/servers/session/restriction.rs::a_node_reads_only_its_pods_claims_and_deletes_only_its_slices
- input: pod status, labels, deletion and eviction
  writer: node
  used_for: endpoints and workload controllers
  guard: Admission restricts a node to its own pods and refuses label changes. A terminal phase is final.
  tests:
    - control-plane/apiserver/src/tests/admission/node_restriction.rs::a_node_only_reports_on_and_removes_its_own_pods
    - control-plane/session/src/requests.rs::a_returning_agent_cannot_change_a_terminal_phase
- input: pod status.podIPs
  writer: node
  used_for: NetworkPolicy identities and endpoints
  guard: An address in another node's podCIDR gets no identity.
  accepted: The pod's own Services send its share of their traffic to that address.
  tests:
    - agent/datapath/src/network/policy/compile/tests/examples.rs::a_pod_has_no_identity_in_another_nodes_cidr
- input: pod status.resourceClaimStatuses
  writer: node
  used_for: which ResourceClaims a node may read and reserve
  guard: Admission refuses a change, and sessions keep the stored value.
  tests:
    - control-plane/tests/servers/session/restriction.rs::a_session_chooses_neither_its_pod_cidr_nor_its_pods_claims
- input: mirror pods
  writer: node
  used_for: what a node may read, and the pods of controllers
  guard: Admission requires the Node as the only owner, and refuses references to API objects.
  accepted: A mirror pod with matching labels becomes an endpoint of a Service in any namespace, as in Kubernetes.
  tests:
    - control-plane/apiserver/src/tests/admission/node_restriction.rs::only_its_node_owns_a_mirror_pod
    - control-plane/apiserver/src/tests/admission/node_restriction.rs::a_mirror_pod_refers_to_no_api_object
- input: PersistentVolumeClaim status
  writer: node
  used_for: expansion and quota
  guard: Admission allows only the expansion fields, of its own pods' claims.
  tests:
    - control-plane/apiserver/src/tests/nodes/storage.rs::a_node_writes_only_the_expansion_fields_of_a_claim
- input: PersistentVolume annotations, finalizers and deletion
  writer: node
  used_for: snapshots, backups and reclaiming
  guard: Admission allows only local.pintle.io/ on volumes that it holds, without local.pintle.io/node, and deletion once Released.
  tests:
    - control-plane/apiserver/src/tests/nodes/storage.rs::a_node_manages_only_its_own_built_in_volumes
- input: token requests, also in a session
  writer: node
  used_for: service account tokens
  guard: A token is bound to one of its pods, with an audience that the pod uses.
  tests:
    - control-plane/apiserver/src/tests/nodes.rs::a_node_gets_tokens_for_its_own_pods_only
    - control-plane/apiserver/src/tests/nodes/storage.rs::a_node_gets_tokens_only_for_the_audiences_that_a_pod_uses

# Tenants
- input: the Lease snapshot-controller-leader
  writer: tenant
  used_for: leaving snapshots to a user's controller
  guard: It counts only in kube-system, or where a service account may create VolumeSnapshotContents.
  affected: true
  tests:
    - control-plane/controllers/tests/cluster/volume_snapshots.rs::a_users_crds_keep_the_objects_and_their_controller_takes_over
- input: ResourceClaim finalizer and deletion
  writer: tenant
  used_for: freeing devices and quota
  guard: Admission keeps a claim that is in use. A node gives a prepared device to no other claim.
  affected: true
  tests:
    - control-plane/apiserver/src/tests/admission/inputs.rs::a_tenant_cannot_delete_a_device_claim_under_its_pod
    - agent/src/device/claims/tests.rs::no_device_has_two_claims_and_none_is_unprepared_under_a_pod
- input: the forced deletion of a pod with devices
  writer: tenant
  used_for: freeing devices
  guard: The node waits until the device is unprepared.
  tests:
    - agent/src/device/claims/tests.rs::a_device_waits_for_the_pod_that_was_force_deleted
- input: ResourceClaim adminAccess and counts
  writer: tenant
  used_for: access to other claims' devices, and quota
  guard: Admission requires a label on the namespace, and charges the quota.
  tests:
    - control-plane/apiserver/src/tests/admission/devices.rs::a_device_claim_is_validated_and_charged
- input: ResourceClaim status, by a node's driver
  writer: node
  used_for: allocations
  guard: Admission allows a driver only its own entries, on its own node.
  tests:
    - control-plane/apiserver/src/tests/admission/devices.rs::schedulers_and_drivers_write_only_their_part_of_the_status
- input: PersistentVolumeClaim finalizer
  writer: tenant
  used_for: freeing volumes and quota
  guard: Admission keeps it while a pod uses the claim. The node deletes no data that is in use.
  affected: true
  tests:
    - control-plane/apiserver/src/tests/admission/inputs.rs::a_tenant_cannot_delete_a_volume_claim_under_its_pod
    - agent/volumes/src/local/tests.rs::deletion_waits_for_the_last_pod
- input: PersistentVolumeClaim annotation volume.kubernetes.io/selected-node
  writer: tenant
  used_for: reserving a node's disk
  guard: The provisioner checks the class's topology and the size of the disk again.
  accepted: A tenant can still choose the node, and fill its disk up to the namespace's quota.
  affected: true
  tests:
    - control-plane/controllers/tests/cluster/local.rs::a_node_that_the_claim_selects_itself_must_suit_it
- input: PersistentVolumeClaim spec.volumeName and pv.kubernetes.io/bind-completed
  writer: tenant
  used_for: binding, and what a node may mount
  guard: Only the volume's claimRef decides.
  tests:
    - control-plane/controllers/src/storage/binder/tests.rs::no_volume_is_bound_twice_lost_or_leaked
    - control-plane/session/src/view.rs::a_volume_is_sent_only_while_it_is_bound
- input: PersistentVolumeClaim annotations of local.pintle.io and backup.pintle.io
  writer: tenant
  used_for: freezes, exclusion from backups, restores and overcommit
  guard: Admission refuses those of volumes and classes. The others concern only that claim.
  tests:
    - control-plane/apiserver/src/tests/admission/storage_annotations.rs::an_annotation_that_would_be_ignored_is_refused
- input: the source of a VolumeSnapshot or a claim
  writer: tenant
  used_for: copying data
  guard: Sources resolve in the object's namespace, and only the VolumeSnapshotContent says whose a snapshot is.
  tests:
    - control-plane/controllers/tests/cluster/volume_snapshots.rs::what_cannot_be_copied_says_why
- input: Service annotations pintle.io/announced-by and pintle.io/elected
  writer: tenant
  used_for: which nodes answer ARP and NDP for an address
  guard: Admission undoes a change without the right to update services/status. The addresses come only from the status.
  affected: true
  tests:
    - control-plane/apiserver/src/tests/admission/inputs.rs::a_tenant_does_not_choose_the_announcer_of_its_service
- input: Service clusterIPs, externalIPs, loadBalancerIP and nodePort, and pod hostPort
  writer: tenant
  used_for: the nodes' frontends
  guard: Admission and the nodes both apply the rules of address ownership.
  accepted: Without denyServiceExternalIPs, externalIPs captures unreserved addresses.
  tests:
    - control-plane/apiserver/src/tests/addresses.rs::reserved_addresses_are_refused_in_every_field
    - control-plane/apiserver/src/tests/addresses.rs::a_load_balancer_address_belongs_to_one_namespace
    - agent/datapath/src/service/datapath/tests/reserved.rs::stored_services_lose_only_their_reserved_addresses
- input: Service annotations that request or share an address, and pintle.io/allocated-for
  writer: tenant
  used_for: allocating LoadBalancer addresses
  guard: The first holder keeps its address and ports, and must have the same sharing key.
  accepted: MetalLB's key is valid across namespaces, so a tenant that guesses it gets the address's free ports.
  tests:
    - control-plane/controllers/src/service/pool/tests.rs::an_address_moves_only_on_request_or_if_another_service_had_it_first
    - control-plane/controllers/src/service/pool/tests.rs::services_share_an_address_by_consent
- input: the number of ports, addresses and source ranges of Services
  writer: tenant
  used_for: the nodes' BPF maps
  guard: Admission and the nodes both limit each namespace.
  tests:
    - control-plane/apiserver/src/tests/addresses.rs::frontends_and_source_ranges_are_limited
    - agent/datapath/src/service/datapath/tests/reserved.rs::maps_that_one_namespace_filled_serve_the_others_after_the_first_sync
- input: EndpointSlices and Endpoints
  writer: tenant
  used_for: backends
  guard: The default roles do not write them. Loopback and link-local addresses are refused.
  tests:
    - control-plane/apiserver/src/tests/tenancy.rs::the_roles_for_tenants_do_not_write_endpoints
    - control-plane/apiserver/src/tests/tenancy.rs::an_endpoint_is_no_loopback_or_link_local_address
- input: pod annotation kubernetes.io/config.mirror
  writer: tenant
  used_for: exemptions of mirror pods
  guard: Admission keeps it immutable, and it lifts no limit of a service account.
  tests:
    - control-plane/apiserver/src/tests/nodes.rs::a_pod_is_a_mirror_pod_from_its_creation_or_never
    - control-plane/apiserver/src/tests/admission/secrets.rs::the_mirror_annotation_lifts_no_limit_of_an_account
- input: pod priorityClassName
  writer: tenant
  used_for: preemption and eviction
  guard: A ResourceQuota with a PriorityClass scope limits it.
  accepted: Without one a tenant can use any class, as in Kubernetes.
  tests:
    - control-plane/apiserver/src/tests/admission/quota.rs::scopes_select_pods
- input: ownerReferences and ControllerRevisions
  writer: tenant
  used_for: garbage collection and the pods that controllers create
  guard: Owners and pods are in the object's own namespace.
  tests:
    - control-plane/controllers/tests/cluster/owners.rs::an_owner_in_another_namespace_does_not_count
    - control-plane/controllers/tests/cluster/stateful_set.rs::a_forged_revision_creates_no_pod_in_another_namespace
- input: the label scheduling.pintle.io/queue
  writer: tenant
  used_for: shares and reclaim
  guard: Reclaim stops at the victim queue's fair share.
  accepted: Any namespace can use any Queue unless an admission policy forbids it.
  tests:
    - control-plane/scheduler/src/gang/tests.rs::reclaim_stops_at_the_fair_share_whatever_the_priorities
- input: PodGroup minCount, scheduling.pintle.io/progress, and members with a nodeName
  writer: tenant
  used_for: reserving nodes, and scheduling incomplete gangs first
  guard: Nothing is reserved for a gang that cannot fit, and an incomplete one is released.
  accepted: A member with a nodeName takes its gang past the Queue's order and cap, as nodeName takes any pod past the scheduler.
  tests:
    - control-plane/scheduler/src/gang/tests.rs::nothing_is_reserved_for_a_gang_that_services_keep_out
    - control-plane/scheduler/src/gang/tests.rs::the_next_leader_completes_a_gang_before_anything_else_or_releases_it
- input: labels, annotations, owners and finalizers of objects from add-ons
  writer: tenant
  used_for: applying and pruning
  guard: The inventory is a store key that no API reaches. An object's marks can only keep it from being applied or pruned.
  tests:
    - control-plane/src/addons/tests.rs::foreign_and_protected_objects_are_kept
- input: object names and continue tokens
  writer: tenant
  used_for: store keys
  guard: They cannot leave their resource and namespace.
  tests:
    - control-plane/apiserver/src/tests/tenancy.rs::names_and_continue_tokens_do_not_traverse_storage_keys
- input: Events
  writer: tenant
  used_for: the facts that pintle why shows
  guard: It reads them only in the object's namespace, or in default and kube-system for a cluster-scoped one. No controller reads Events.
  accepted: As in Kubernetes, a node can write Events in any namespace, and one with an eventTime can name any object, which the web page then lists.
  affected: true
  tests:
    - control-plane/apiserver/src/tests/admission/inputs.rs::an_event_stays_in_the_namespace_of_its_object
    - control-plane/explain/src/why/tests/networks.rs::a_node_needs_a_key_while_wireguard_is_on

# Names in messages to another namespace
- input: the name of a Service that has an address and port
  writer: tenant
  used_for: the Event AddressInUse
  guard: Only an owner in the same namespace is named.
  affected: true
  tests:
    - control-plane/controllers/src/service/contested.rs::an_owner_in_another_namespace_is_not_named
- input: the name of a Service that holds a LoadBalancer address
  writer: tenant
  used_for: the Event AllocationFailed
  guard: Only a holder in the same namespace is named.
  affected: true
  tests:
    - control-plane/controllers/src/service/pool/tests.rs::a_holder_in_another_namespace_is_not_named
- input: the name of a preempting pod or PodGroup
  writer: tenant
  used_for: the victim's Event
  guard: One of another namespace is identified by UID.
  affected: true
  tests:
    - control-plane/scheduler/src/gang/tests.rs::a_victim_learns_the_name_only_of_a_preemptor_in_its_namespace
- input: the name of a pod whose connection is denied
  writer: tenant
  used_for: the Event NetworkPolicyDenied
  guard: One of another namespace is identified by address.
  affected: true
  tests:
    - agent/datapath/src/observe/denials.rs::a_denial_names_no_object_of_another_namespace
- input: the names of pods that use a volume
  writer: tenant
  used_for: the Event FailedAttachVolume
  guard: Those of other namespaces are only counted.
  tests:
    - control-plane/controllers/src/storage/attach/plan/tests.rs::a_pod_learns_why_its_volume_is_not_attached

# Second networks
- input: ips and cni-args.ips in the pod annotation k8s.v1.cni.cncf.io/networks
  writer: tenant
  used_for: the pod's address on a second network
  guard: Admission refuses an address of a node, the API, a load balancer or the cluster's CIDRs. The node checks again before ADD, also against its gateway.
  accepted: Other hosts on that network are not protected, and a pod with NET_RAW can forge ARP.
  affected: true
  tests:
    - control-plane/apiserver/src/tests/admission/networks.rs::a_pod_cannot_ask_for_an_address_of_the_cluster
    - tests/cluster/second_networks.rs::a_shared_network_serves_udp_and_takes_no_address_of_the_cluster
- input: The number of pods on a second network, and so the addresses that IPAM returns
  writer: tenant
  used_for: the pod's address on a second network
  guard: The node undoes an attachment whose result has a reserved address.
  affected: true
  tests:
    - tests/cluster/second_networks.rs::a_shared_network_serves_udp_and_takes_no_address_of_the_cluster
- input: mac and cni-args.mac in k8s.v1.cni.cncf.io/networks
  writer: tenant
  used_for: the pod's MAC address on a second network
  guard: The node refuses its own, and those of the nodes and gateways in its neighbour cache.
  accepted: A node that is not in that cache is not protected.
  affected: true
  tests:
    - tests/cluster/second_networks.rs::a_shared_network_serves_udp_and_takes_no_address_of_the_cluster
    - proto/kube-types/src/networks.rs::what_multus_accepts_is_accepted
- input: namespace in k8s.v1.cni.cncf.io/networks
  writer: tenant
  used_for: using another namespace's NetworkAttachmentDefinition
  guard: The node authorizer and the node both require that the definition is shared. A missing one gets the same message.
  tests:
    - control-plane/apiserver/src/tests/admission/networks.rs::a_node_reads_another_namespaces_definition_only_if_it_is_shared
    - proto/kube-types/src/networks/sharing.rs::a_tenant_needs_the_annotation
    - tests/cluster/second_networks.rs::a_shared_network_serves_udp_and_takes_no_address_of_the_cluster
- input: portMappings, deviceID, cni-args.sysctl, interface and default-route in k8s.v1.cni.cncf.io/networks
  writer: tenant
  used_for: the input of CNI plugins, which run as root
  guard: The node refuses the first three. The others are validated, and change only the pod.
  tests:
    - proto/kube-types/src/networks.rs::what_cannot_be_honoured_is_refused

# Restores
- input: PersistentVolumeClaim spec.volumeName and backup.pintle.io/restored-from
  writer: tenant
  used_for: the name of the volume that a repeated restore of a namespace creates
  guard: The name must be the hash of that claim's namespace, name and snapshot.
  tests:
    - control-plane/src/partial_restore/tests.rs::what_is_in_the_cluster_stays
