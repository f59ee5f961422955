# What a tenant or a node can write and Pintle acts on for others; docs/security.md has the threat model.
# A row has `input`, `writer` (tenant or node), `used_for`, `guard` and `tests` (FILE::FUNCTION).
# `accepted` is the risk that remains, and why. `affected: true` means that a release had no such guard.

# Volume backups
- input: the snapshot ID that a node reports for a backup
  writer: node
  used_for: calling the backup good
  guard: The server requires that snapshot in the repository, and checks each new file against its hash.
  accepted: A node can store wrong contents for its own volumes.
  affected: true
  tests:
    - control-plane/transfer/src/volume_backups/tests.rs::a_snapshot_is_kept_while_a_backup_names_it
- input: the size of a volume, and the time that its backup takes
  writer: tenant
  used_for: sharing the destination and backup.volumes.timeout with the state and other volumes
  guard: An upload to a directory stops at the reserve and is deleted. Each volume has a latest start.
  affected: true
  tests:
    - agent/volumes/src/restic/tests.rs::an_upload_that_fills_the_disk_leaves_nothing_behind
    - control-plane/transfer/src/volume_backups/tests/ledger.rs::hung_volumes_leave_time_for_the_others

# Store
- input: the data of a large ConfigMap or Secret, and the pace at which a client reads a list or watch of them
  writer: tenant
  used_for: reads from the store on threads that all clients and node sessions share
  guard: A request has one read at a time, in a FIFO queue, and a client that stops reading holds no thread.
  tests:
    - control-plane/api/src/storage/hub/cold/tests.rs::a_load_gives_the_same_version_or_an_error_and_an_idle_reader_holds_no_thread

# Operating commands
- input: the status that a node sends for `pintle status`
  writer: node
  used_for: the cluster's verdict, in the terminal of a person on call
  guard: The server reads at most 1 MiB within one deadline, and files it under the name of the node that it asked. The command escapes control characters.
  accepted: A node can misreport its own health.
  tests:
    - agent/cmd/inspection/status.rs::only_a_nodes_own_checks_can_say_ok
    - control-plane/src/inspection.rs::silent_nodes_cost_one_timeout_and_hold_up_no_other

# Node agents
- input: NVIDIA_VISIBLE_DEVICES in a container or its image
  writer: tenant
  used_for: choosing CDI devices without an allocation
  guard: Only a pod of a handler that the node's owner has mapped to nvidia counts, and only NVIDIA's CDI kinds can be named.
  accepted: As with NVIDIA's runtime, such a pod can take every GPU of the node.
  tests:
    - tests/privileged/runtime_classes.rs::the_node_decides_on_a_handler_and_nvidia_is_opt_in
    - agent/runtime/src/cdi/nvidia.rs::the_variable_is_read_as_nvidias_runtime_reads_it
- input: a writable hostPath of the directory of cniChain
  writer: tenant
  used_for: starting a mesh's installer without the chained plugins
  guard: Pod Security's baseline level refuses the volume.
  accepted: A pod with that volume can rewrite the list itself, so skipping the plugins gives it nothing more.
  tests:
    - tests/cluster/chained_plugins.rs::a_meshs_plugin_runs_after_the_pod_network_also_after_a_reboot
- input: a devicePath inside a volume, and the symlinks in that volume
  writer: tenant
  used_for: the place at which the node creates a device node
  guard: The path is resolved within the container's root, so a symlink leads to no directory of the host.
  tests:
    - tests/privileged/node_agents.rs::a_device_path_inside_a_volume_is_created_in_that_volume

# Volumes
- input: the fields and the Secret of an inline iscsi volume
  writer: tenant
  used_for: the arguments and records of iscsiadm, and joining the node's sessions
  guard: No field can be an option, a path or a second line. Joining a session needs its CHAP credentials.
  accepted: As in Kubernetes, a pod reaches any LUN that admits its node without CHAP. Pod Security's restricted level refuses the volume.
  tests:
    - agent/volumes/src/iscsi/lun.rs::no_field_becomes_an_option_a_path_or_a_line_of_a_record
    - agent/volumes/src/iscsi/admin.rs::only_the_same_credentials_join_a_session
    - agent/volumes/src/iscsi/admin.rs::no_error_quotes_a_password
    - agent/volumes/src/iscsi/tests.rs::a_volume_neither_changes_the_hosts_records_nor_logs_in_with_their_password

# Nodes
- input: pintle.io/unreachable-peers, and the Node condition Unreachable
  writer: node
  used_for: marking another node's endpoints not ready
  guard: Two nodes must report it, or the leader's own if there is no third, and its agent must not respond. A report is bounded and parsed. A Service keeps its last ready endpoints.
  accepted: Two colluding workers can take a node out while its agent is down. A node can take out only itself by the condition.
  tests:
    - control-plane/src/reachability/tests.rs::one_worker_cannot_take_another_node_out
    - control-plane/src/reachability/tests.rs::a_node_with_a_session_stays_in_whatever_its_peers_report
    - control-plane/src/reachability/tests.rs::of_two_nodes_only_the_server_decides_and_the_setting_clears_the_mark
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
  guard: Admission keeps a registered node's stored addresses. Announcers ignore it, except in a BGP CIDR that also has their own address.
  accepted: A new Node may have one, so that no Service keeps a machine from joining. No check can tell which of the two is mistaken.
  affected: true
  tests:
    - control-plane/apiserver/src/tests/admission/inputs.rs::a_node_cannot_report_an_announced_address_as_its_own
    - agent/datapath/src/network/announce/plan/tests.rs::a_peer_that_reports_an_address_does_not_withdraw_it
    - agent/datapath/src/reconcile/bgp/plan/tests.rs::the_address_of_a_peer_is_withheld_only_among_the_nodes_own
- input: Node status.addresses and the links in pintle.io/announces, set to free addresses
  writer: node
  used_for: allocating LoadBalancer addresses, and checking a new apiAddress
  guard: An allocated address stays with its Service, and a node keeps at most four of each family from being allocated.
  accepted: Those four are unavoidable, because only a machine knows its addresses, and allocating one would cut it off.
  affected: true
  tests:
    - control-plane/controllers/src/service/pool/tests.rs::a_nodes_report_keeps_only_a_few_addresses_from_services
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
  guard: Admission marks the later report. The address stays with the peer that has it in the kernel, or goes to the first node.
  affected: true
  tests:
    - control-plane/apiserver/src/tests/admission/inputs.rs::the_later_report_of_an_address_is_marked_until_the_first_is_withdrawn
    - agent/datapath/src/network/wireguard/plan.rs::a_new_peer_gives_a_contested_address_to_the_node_that_had_it_first
    - agent/datapath/src/network/wireguard/plan.rs::an_older_node_cannot_take_an_address_even_during_a_rotation
    - agent/datapath/src/network/wireguard/plan.rs::contested_addresses_and_keys_go_to_no_new_peer
- input: Node annotation pintle.io/contested-addresses
  writer: node
  used_for: which of two nodes keeps an InternalIP
  guard: Admission derives it from the stored Nodes at each write of the node.
  tests:
    - control-plane/apiserver/src/tests/admission/inputs.rs::the_later_report_of_an_address_is_marked_until_the_first_is_withdrawn
- input: a Service's externalIPs or a Node's addresses, in a ServiceCIDR
  writer: tenant
  used_for: capturing ClusterIPs, and whether a new ServiceCIDR is accepted
  guard: Admission refuses such an external address or InternalIP, and nodes do not serve the former.
  accepted: An address that was there first delays the ServiceCIDR until the administrator removes it; the refusal names its owner.
  tests:
    - control-plane/apiserver/src/tests/service_cidrs.rs::a_cidr_captures_no_address_in_use_and_is_then_reserved
- input: a pod's hostUsers and os.name
  writer: tenant
  used_for: waiving checks of Pod Security
  guard: Both are immutable. Nodes reject a Windows pod, and run the other in a user namespace or not at all.
  tests:
    - control-plane/apiserver/src/admission/pod_security/tests.rs::user_namespaces_and_windows_waive_some_checks
- input: a CronJob's timeZone
  writer: tenant
  used_for: the name of a file that the servers read
  guard: The name has no dot and no empty segment, so it stays below /usr/share/zoneinfo.
  tests:
    - proto/util/src/zoneinfo.rs::a_name_cannot_leave_the_directory
- input: Node status.addresses, set to that of a host outside the cluster
  writer: node
  used_for: the allowed IPs of WireGuard peers, and serving certificates
  guard: Peers use one InternalIP of each family. A certificate is valid for a day, and never for a server's address.
  accepted: The node gets pods' traffic to that host. This is unavoidable behind NAT, where no server can observe a node's address.
  tests:
    - control-plane/src/signer/approval.rs::a_node_gets_a_certificate_only_for_itself
    - control-plane/tests/servers/kubectl/access.rs::signers_issue_no_identity_of_another_node_or_a_server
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
  guard: Admission checks the subject, and the approver and signer the names of other nodes and of servers. An InternalIP belongs to the node that reported it first.
  affected: true
  tests:
    - control-plane/src/signer/approval.rs::a_later_report_does_not_hold_up_the_first_nodes_certificate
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
  accepted: Other labels attract pods, and the passwords of the BGPNeighbors that select them. Kubernetes has the same, and kubelets and CSI drivers set such labels.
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
  guard: The nodes of a link elect the holder themselves. Once a node has the label node-restriction.kubernetes.io/announcer, only the subnets of such nodes count.
  accepted: >-
    A node can misname the holder. Without that label it can also stop the ARP replies for an address that is in no node's subnet.
    This is unavoidable, because only a machine knows its links, and its report is the same as that of an honest node with a link of its own.
  affected: true
  tests:
    - control-plane/controllers/src/service/announcers.rs::with_trusted_nodes_a_false_subnet_or_term_takes_no_address
    - proto/kube-types/src/announce.rs::the_controller_assigns_only_what_nodes_cannot_elect
    - agent/datapath/src/network/announce/plan/tests.rs::only_the_link_with_the_subnet_announces_an_elected_address
- input: Node annotation pintle.io/bgp, and the session report that sets it
  writer: node
  used_for: whether a cordoned node may withdraw its routes
  guard: Only cordoned nodes act on it, only if the BGPNeighbor selects the reporter, and for a Local Service only if the reporter has an endpoint.
  accepted: >-
    While all other speakers are cordoned, a selected node's false report withdraws their routes. This is unavoidable, because only
    the router knows its sessions, and that node could as well open one and drop the traffic.
  tests:
    - control-plane/tests/servers/session/bgp.rs::only_selected_nodes_get_the_password_and_only_cordoned_ones_their_successors
    - agent/datapath/src/reconcile/bgp/plan/tests.rs::a_cordoned_node_keeps_the_routes_that_no_other_node_has
- input: Node conditions and zone labels
  writer: node
  used_for: the rate of evictions in a zone
  guard: Each Node counts once.
  accepted: With a join token, enough NotReady Nodes slow or stop evictions. Kubernetes has the same, and relies on it in a partition.
  tests:
    - control-plane/controllers/src/node/zones.rs::a_zone_that_mostly_failed_waits_or_goes_slowly_when_it_is_large
- input: Node status.volumesInUse
  writer: node
  used_for: detaching volumes
  guard: It holds only volumes that are attached to that node. Sessions cannot write volumesAttached.
  tests:
    - control-plane/controllers/src/storage/attach/plan/tests.rs::a_volume_in_use_is_detached_only_from_a_failed_node
    - control-plane/session/src/requests.rs::a_node_reports_the_volumes_in_use_but_not_the_attached_ones
- input: Node status.allocatable and the annotations local.pintle.io/disk and local.pintle.io/disks
  writer: node
  used_for: placing pods and volumes, and the shares of Queues
  guard: A size limits only what is placed on that node.
  accepted: False sizes attract pods, and change which resource dominates a share. This is unavoidable, because only a machine knows its size.
  tests:
    - control-plane/controllers/tests/cluster/local.rs::of_two_expansions_only_the_one_that_fits_the_disk_is_carried_out
- input: a node's version and upgrade reports
  writer: node
  used_for: the order and completion of an upgrade
  guard: A failed or absent worker stops the command, which changes nothing else.
  accepted: The administrator must pass --skip for that worker. This is unavoidable, because a false failure looks like a real one.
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
  guard: Admission refuses the apiAddress and the Service CIDR. An address in another node's podCIDR gets no identity.
  accepted: The pod's own Services send its share of their traffic to any other address. Kubernetes has the same, and CNI plugins with their own IPAM depend on it.
  affected: true
  tests:
    - control-plane/apiserver/src/tests/admission/node_restriction.rs::a_node_cannot_give_a_pod_the_address_of_a_service_or_the_api
    - agent/datapath/src/network/policy/compile/tests/examples.rs::a_pod_has_no_identity_in_another_nodes_cidr
- input: pod status.podIPs, set to a loopback or link-local address
  writer: node
  used_for: the EndpointSlices and Endpoints that also hold the pods of other nodes
  guard: The controllers leave the pod out, so the API does not refuse the whole object.
  affected: true
  tests:
    - control-plane/controllers/src/service/membership.rs::an_address_that_the_api_would_refuse_makes_no_endpoint
- input: pod status.resourceClaimStatuses and extendedResourceClaimStatus
  writer: node
  used_for: which ResourceClaims a node may read and reserve
  guard: Admission refuses a change, and sessions keep the stored value.
  tests:
    - control-plane/tests/servers/session/restriction.rs::a_session_chooses_neither_its_pod_cidr_nor_its_pods_claims
- input: mirror pods
  writer: node
  used_for: what a node may read, and the pods of controllers
  guard: Admission requires the Node as the only owner, and refuses references to API objects. A tenant's namespace must list the worker in pintle.io/static-pod-nodes.
  accepted: In other namespaces a mirror pod can join a Service. Kubernetes has the same, and static pods behind a Service depend on it.
  affected: true
  tests:
    - control-plane/apiserver/src/tests/admission/node_restriction.rs::a_tenants_namespace_has_mirror_pods_only_of_servers_and_invited_nodes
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
- input: the paths and files that a node sends during the move of a volume
  writer: node
  used_for: writing the volume on the new node
  guard: The receiver follows no symlink, opens only regular files and stops at its eviction threshold. Nodes cannot write the record that starts a move.
  tests:
    - agent/volumes/src/local/copy/remote/tests.rs::the_receiver_stays_within_its_directory_and_its_space
- input: the files of volume backups, with the nodes' credentials
  writer: node
  used_for: restoring the volumes of other nodes
  guard: Each volume has its own password. In a bucket that is set up as in docs/volume-backups.md, a node cannot delete earlier versions.
  accepted: Without that set-up a worker can delete the backups of all volumes. Only the destination can prevent it, because restic must delete files.
  affected: true
  tests:
    - tests/cluster/drill/bucket.rs::backups_survive_whatever_the_nodes_credentials_can_delete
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
- input: the name, annotation and owner of a ResourceClaim for a pod's extended resources
  writer: tenant
  used_for: the pod's devices, and its exemption from quota
  guard: One name counts for each pod. The scheduler uses the claim only if the pod owns it and it has the pod's requests.
  tests:
    - control-plane/apiserver/src/tests/admission/devices.rs::pods_and_claims_share_the_quota_of_an_extended_resource
    - control-plane/scheduler/src/devices/tests/drivers.rs::a_node_serves_an_extended_resource_by_its_plugin_or_by_a_claim
- input: ResourceClaim capacity requests and constraints
  writer: tenant
  used_for: the capacity that is left for others, and the scheduler's search
  guard: A negative request is never allocated, and the search has a work limit.
  tests:
    - control-plane/scheduler/src/devices/tests.rs::a_request_that_no_device_can_meet_says_why
    - control-plane/scheduler/src/devices/tests/drivers.rs::the_work_for_partitions_is_bounded
- input: device taints in a ResourceSlice
  writer: node
  used_for: evicting pods
  guard: A node's slices evict only the pods on that node.
  tests:
    - control-plane/controllers/src/device/taint_eviction.rs::only_the_newest_slices_of_the_pods_own_node_evict_it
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
  accepted: A tenant can still choose the node, and fill its disk up to the namespace's quota. Kubernetes has the same, and other schedulers set the annotation.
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
  accepted: Without denyServiceExternalIPs, externalIPs captures unreserved addresses. Kubernetes has the same, and the field has no other use.
  tests:
    - control-plane/apiserver/src/tests/addresses.rs::reserved_addresses_are_refused_in_every_field
    - control-plane/apiserver/src/tests/addresses.rs::a_load_balancer_address_belongs_to_one_namespace
    - agent/datapath/src/service/datapath/tests/reserved.rs::stored_services_lose_only_their_reserved_addresses
- input: Service annotations that request or share an address, and pintle.io/allocated-for
  writer: tenant
  used_for: allocating LoadBalancer addresses
  guard: The first holder keeps its address and ports, and must have the same sharing key.
  accepted: MetalLB's key is valid across namespaces, so a tenant that guesses it gets the address's free ports. Manifests for MetalLB depend on that; Cilium's key is confined to a namespace.
  tests:
    - control-plane/controllers/src/service/pool/tests.rs::an_address_moves_only_on_request_or_if_another_service_had_it_first
    - control-plane/controllers/src/service/pool/tests.rs::services_share_an_address_by_consent
- input: a Service's labels, and its address-pool and hold-address annotations
  writer: tenant
  used_for: choosing a pool, and reserving addresses
  guard: A pool's namespaces apply to every way of requesting or holding an address, and no label stands in for the namespace.
  accepted: A tenant can give its Service the labels of a pool that has only serviceSelectors.
  tests:
    - control-plane/controllers/src/service/pool/tests.rs::a_service_gets_its_address_from_a_pool_that_admits_it
    - proto/kube-types/src/load_balancer.rs::a_label_does_not_pass_for_a_namespace
- input: the ports of a LoadBalancer Service at the nodes' addresses
  writer: tenant
  used_for: the nodes' frontends
  guard: The mode is off by default. Each node keeps its host's ports, and the oldest Service has each other port.
  accepted: An older Service can take a younger one's port by adding it, as with externalIPs.
  tests:
    - agent/datapath/src/service/own_addresses.rs::a_node_serves_only_its_own_addresses_and_no_port_of_its_host
    - control-plane/controllers/src/service/pool/tests.rs::services_share_the_nodes_addresses_by_port_and_leave_the_hosts_ports
- input: Node status.addresses and pintle.io/host-ports
  writer: node
  used_for: publishing LoadBalancer Services at the nodes' addresses
  guard: An announced address stays announced, and a label limits the nodes that are believed.
  accepted: Without that label, a node can put any address into the status of Services that use the nodes' addresses.
  tests:
    - control-plane/controllers/src/service/pool/tests.rs::labels_select_the_nodes
    - control-plane/controllers/src/service/pool/tests.rs::a_pool_may_name_a_nodes_address_but_no_node_takes_an_announced_one
- input: the Node annotation pintle.io/frontends
  writer: node
  used_for: translating that node's host ports and secondary addresses for the pods of other nodes
  guard: A report is limited in size, leads only to the node's own pods or to a Service, and covers no address of the cluster's CIDRs, no link-local address, no endpoint of the API and no other node's InternalIP.
  accepted: A node can report an address outside the cluster as its own, and then receives the pods' connections to it at the ports that it reports.
  tests:
    - proto/kube-types/src/node_frontends.rs::a_report_is_limited
    - agent/datapath/src/reconcile/services/nodes.rs::a_node_reports_frontends_only_at_its_own_addresses_and_for_its_own_pods
    - agent/datapath/src/service/other_nodes.rs::no_report_takes_an_endpoint_of_the_cluster
    - agent/datapath/src/service/other_nodes.rs::a_frontend_has_one_target_and_no_node_takes_anothers_internal_ip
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
  accepted: Without one a tenant can use any class. Kubernetes has the same, and add-ons use the system classes in their own namespaces.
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
  accepted: Any namespace can use any Queue unless an admission policy forbids it. Queues belong to no namespace, as in Volcano, and existing workloads depend on that.
  tests:
    - control-plane/scheduler/src/gang/tests.rs::reclaim_stops_at_the_fair_share_whatever_the_priorities
- input: PodGroup minCount, scheduling.pintle.io/progress, and members with a nodeName
  writer: tenant
  used_for: reserving nodes, and scheduling incomplete gangs first
  guard: Nothing is reserved for a gang that cannot fit, and an incomplete one is released. Admission refuses a nodeName in a Queue's gang, and in a capped or closed Queue.
  affected: true
  tests:
    - control-plane/apiserver/src/tests/admission/inputs.rs::a_node_name_takes_no_pod_past_its_queue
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
  accepted: As in Kubernetes, a node can write Events in any namespace, and one with an eventTime can name any object, which the web page then lists. Kubelets and CSI drivers depend on the former.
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
  accepted: Other hosts on that network are not protected, and a pod with NET_RAW can forge ARP. This is unavoidable on a shared link, whose other hosts the cluster does not know.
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
  accepted: A node that is not in that cache is not protected. As on any shared link, a pod with NET_RAW can forge a MAC address anyway.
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

# Fencing
- input: Node annotations pintle.io/fencing and pintle.io/fencing-report
  writer: node
  used_for: the leader's queries to witnesses, and the out-of-service taint of that node
  guard: They can taint only the node that has them, and reset no other. A record names at most seven witnesses, and a node is armed only once all of them respond.
  tests:
    - proto/fencing/src/record.rs::a_node_cannot_name_more_witnesses_than_the_leader_would
    - proto/fencing/src/lease.rs::a_node_whose_witnesses_never_respond_does_not_start_its_watchdog
- input: Service external addresses and Pod hostPort, at UDP port 8474
  writer: tenant
  used_for: frontends that would capture the heartbeats which keep nodes from being reset
  guard: While fencing is on, admission and the nodes refuse the port on the nodes' IPv4 addresses.
  tests:
    - proto/kube-types/src/external/reserved.rs::no_tenant_captures_the_fencing_port

# Image sharing
- input: the tags in a node's announcement of its images
  writer: node
  used_for: what a tag means on other nodes, for an import or while the registry is down
  guard: A tag counts only from a server's node, after a server has resolved it, or from two nodes with a pod for it if the server could not.
  accepted: Two colluding workers with such pods decide a tag that no server has resolved, while the registry fails.
  tests:
    - control-plane/tests/servers/session/images.rs::a_worker_cannot_decide_what_a_tag_means
    - control-plane/session/src/images/record.rs::a_tag_means_what_the_highest_authority_said_last
- input: the images in a node's announcement, and its claim to download one
  writer: node
  used_for: which nodes others fetch from or wait for
  guard: Records, holders, tags and claims are bounded, also per node, as is the rate of announcements. A peer that is dead or slow is left for the registry.
  accepted: A node that reports false progress delays another's pull of a new image by up to ten minutes.
  tests:
    - control-plane/session/src/images/record.rs::a_thousand_holders_change_the_record_a_few_times
    - control-plane/session/src/images/limit.rs::a_node_that_floods_is_slowed_and_others_are_not
    - control-plane/session/src/images/record.rs::a_worker_cannot_crowd_out_a_servers_tag_and_deleted_nodes_leave_nothing
    - agent/image/tests/image/sharing.rs::the_registry_replaces_a_faulty_peer_and_a_slow_one_is_better_than_none
- input: the content that a peer sends
  writer: node
  used_for: the images of other nodes
  guard: Each blob is checked against its digest and size before it is used.
  tests:
    - agent/image/tests/image/sharing.rs::concurrent_nodes_download_once_and_stand_in_for_a_registry_that_is_down
- input: the pod and the credentials in a peer's request for a blob
  writer: node
  used_for: access to a private image
  guard: A server checks that the peer is a node, that the pod is bound to it and names the repository, and reads the pod's Secrets itself.
  accepted: A node that knows a pod's name can test guesses of its pull credentials against a server, as it could against the registry.
  tests:
    - control-plane/tests/servers/session/images.rs::a_peer_has_only_the_grants_of_its_own_pod_and_login
    - agent/image/tests/image/sharing.rs::a_private_image_goes_only_to_a_pod_or_node_with_its_credentials
    - tests/cluster/image_sharing.rs::imported_and_pulled_images_run_on_other_nodes_while_the_registry_is_down
- input: the layers in a manifest of the tenant's registry
  writer: tenant
  used_for: reusing layers of the node and of its peers
  guard: Peers serve a blob only for an image of the same repository. A private image's layers and cached blobs are not reused.
  accepted: A tenant who has the config can reuse a layer until its private image is complete on the node, or after its removal while the layer remains.
  affected: true
  tests:
    - agent/image/tests/image/sharing.rs::a_crafted_manifest_obtains_no_layer_of_a_private_image
- input: a pod's image and imagePullSecrets
  writer: tenant
  used_for: a server's request to the registry for the tag
  guard: Only after the pod's node has pulled it, never for a mirror pod, and at a bounded rate. Nothing of the response is returned.
  accepted: A server sends a request for a manifest to a host that a tenant chose.
  tests:
    - control-plane/tests/servers/session/images.rs::a_worker_cannot_decide_what_a_tag_means

# Bug reports
- input: a container's log, termination message, probe command and probe output
  writer: tenant
  used_for: the problems in the archive of pintle report, which the administrator publishes
  guard: Logs are left out, and evidence is kept only for causes whose evidence Pintle writes. Each file is redacted and limited in size.
  accepted: The archive has the names of the tenant's objects.
  tests:
    - tests/privileged/report.rs::a_report_has_no_secret_and_lists_what_is_missing
- input: the member ID in a Departure request
  writer: node
  used_for: the member that a reset or a demotion removes from the store
  guard: The member must be known as the caller's, or be of no known node while the caller's Node has the label of a server, which a node cannot set.
  tests:
    - control-plane/tests/servers/session/holder.rs::an_older_copy_takes_a_node_with_volumes_only_after_its_deletion

# Restores
- input: the Service annotations backup.pintle.io/addresses and backup.pintle.io/avoided-addresses
  writer: tenant
  used_for: the choice of that Service's load balancer address
  guard: A preferred address passes the checks of a requested one, and an avoided address stays free for others.
  tests:
    - control-plane/controllers/src/service/pool/tests.rs::a_restored_service_gets_its_former_address_only_if_it_could_request_it
- input: the workloads and RoleBindings in a backup
  writer: tenant
  used_for: the objects that a restore creates with an administrator's rights
  guard: They are withheld while the namespace has weaker guards than the saved one.
  tests:
    - control-plane/transfer/src/partial_restore/tests/fidelity.rs::weaker_guards_withhold_workloads_and_access_until_they_are_fixed
- input: a request for a copy of a backup, or the offer of one
  writer: node
  used_for: nothing; only servers copy backups
  guard: The caller needs the certificate that only servers have.
  tests:
    - control-plane/tests/servers/session/images.rs::a_worker_neither_gets_nor_plants_a_backup
- input: PersistentVolumeClaim spec.volumeName and backup.pintle.io/restored-from
  writer: tenant
  used_for: the name of the volume that a repeated restore of a namespace creates
  guard: The name must be the hash of that claim's namespace, name and snapshot.
  tests:
    - control-plane/transfer/src/partial_restore/tests.rs::what_is_in_the_cluster_stays
- input: a pod's DNS queries, and the responses for a domain that its owner controls
  writer: tenant
  used_for: the addresses that the domainNames of a ClusterNetworkPolicy allow
  guard: Only the queried name counts, only for the pod that asked, and a pod's addresses are limited.
  tests:
    - agent/datapath/src/network/node/tests/policy/tiers.rs::a_name_allows_its_addresses_for_one_pod_until_the_ttl_ends
    - proto/kube-types/src/cluster_policy.rs::a_wildcard_matches_whole_labels

# Import
- input: the labels, images and annotations of the old cluster's workloads
  writer: tenant
  used_for: choosing what `pintle import` suspends, stops or leaves running
  guard: The administrator confirms each change. A pod that mounts a claim must be gone, unless it has the random ID of the import.
  accepted: A tenant can have a Kustomization listed for suspension, or its own workload left behind.
  tests:
    - control-plane/import/src/tests.rs::a_stop_reaches_every_writer_in_order_and_is_reversible
