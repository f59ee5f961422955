//! The BPF object in the kernel: programs, maps, links and their pins.
//!
//! Watches nothing. Changes the pins of this instance on bpffs:
//!
//! ```text
//! <bpffs_dir>/v<ABI>/… lasting/…                                 maps, see `pins`
//! <bpffs_dir>/programs/…                                         programs, see `reuse`
//! <bpffs_dir>/links/connect4 …                                   cgroup links
//! <bpffs_dir>/links/dns                                          the network namespace's sk_lookup link
//! <bpffs_dir>/links/pod-<interface>                              TCX links (Linux 6.6), or those of netkit
//! <bpffs_dir>/links/policy-<interface>                           … for what the host sends there: always TCX
//! <bpffs_dir>/links/uplink-ingress-<ifindex> uplink-egress-…     … where clients outside come
//! <bpffs_dir>/links/uplink-xdp                                   … in the uplink's driver, if that can
//! <bpffs_dir>/links/clsact-<ifindex>                             these interfaces, before Linux 6.6
//! ```
//!
//! Links found pinned keep running the programs they have until [`DataPath::activate`] swaps
//! in the ones of this process, which happens when the maps are known to be right. So neither
//! a restart nor an upgrade to another map layout leaves a moment without translation. On
//! kernels before 6.6 the pod program is a clsact filter, which lives as long as the veth; those of
//! the uplink are removed by what is pinned for it.
//! Who reacts next: the kernel, which runs the programs.

mod aliases;
mod cgroup;
mod counts;
mod dns;
mod domains;
mod firewall;
mod flows;
mod growth;
mod host_flows;
mod isolation;
mod links;
mod load;
mod outside;
mod places;
mod preload;
pub(crate) mod probe;
mod release;
mod resize;
mod reuse;
mod samples;
mod service_cidrs;
mod verify;

use std::net::{Ipv4Addr, Ipv6Addr, UdpSocket};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use aya::maps::lpm_trie::{Key, LpmTrie};
use aya::maps::{Array, HashMap, Map, MapData, MapError};
use aya::programs::tc::TcAttachType;
use aya::{Ebpf, Pod as Plain};
use ipnet::{IpNet, Ipv4Net};
use parking_lot::Mutex;
use pintle_ebpf_abi::{
    AT_SOCKET, Backend, BackendKey, Entry, Frontend, FrontendKey, LIMITED, PER_PACKET, Peer,
    PeerKey, Pod, Range6, Source, UdpFlowKey, is_alias, map, program,
};
use pintle_view::Rollback;
use tokio::sync::watch;

use super::aliases::AliasBook;
use super::error::{DataPathError, is_not_found, os_error};
use super::hook::{self, Hook, classifier, remove_clsact};
use super::log::ProgramLog;
use super::pins::{link_error, pin_error, pin_link, remove_pin, replace_program};
use super::table::{Op, Table};
use super::tables::Tables;
use super::xdp::Attachment;
use super::{ServiceConfig, bpffs, btf, pins, sizes};
use crate::cidr::Address;
use crate::links::Masquerade;
use crate::sys::{self, bpf};
use aliases::AliasMaps;
use counts::Counts;
use domains::Domains;
#[cfg(test)]
pub(crate) use domains::MAX_PER_POD;
pub(crate) use domains::{Variants, domain_selector, split_key};
pub use firewall::Filtering;
use firewall::FirewallTable;
use growth::Slots;
use host_flows::HostFlowMaps;
use isolation::{Isolated, PolicyMaps};
pub(crate) use isolation::{Isolation, PortPrefix, RemoteRange};
use links::LinkMaps;
use load::Parameters;
pub(super) use outside::{FurtherAddresses, Outside, Reach};
use places::PlacesMap;
pub use preload::Preload;
pub(super) use release::remove_frontends;

/// Owner of the host's network namespace.
const HOST: u32 = 0;

/// The compiled programs, from `cargo xtask build-ebpf`.
static OBJECT: &[u8] = &BPF_OBJECT.0;
/// The linker script finds it by this name, and puts it with what a node releases after its start.
static BPF_OBJECT: Aligned<[u8; BYTES.len()]> = Aligned(*BYTES.first_chunk().unwrap());
const BYTES: &[u8] = include_bytes!("../../../../agent-ebpf/pintle.bpf.o");

/// An ELF file's headers are read in place.
#[repr(C, align(8))]
struct Aligned<T>(T);

/// One pod's way into the data path.
#[derive(Clone, Debug)]
pub struct PodLink {
    /// The pod's uid.
    pub uid: String,
    /// Host side of what connects it, in the network namespace of the caller.
    pub interface: String,
    /// Index of that interface.
    pub ifindex: u32,
    /// It is one of netkit, else of veth.
    pub is_netkit: bool,
    /// The pod's address.
    pub address: Ipv4Addr,
    /// The one it has of IPv6.
    pub address_6: Option<Ipv6Addr>,
    /// What comes to the pod has a limit, which is at that interface.
    pub is_limited: bool,
    /// Where its Service traffic is translated: [`PER_PACKET`], [`AT_SOCKET`], or 0 to decide by protocol. `None`: as
    /// before.
    pub translation: Option<u32>,
    /// Cookie of the pod's network namespace, where Services are to exist; `None`: as before.
    pub namespace: Option<u64>,
    /// Number of that namespace as seen from the caller's.
    pub namespace_id: Option<i32>,
    /// Hardware address of the interface in the pod.
    pub pod_mac: [u8; 6],
    /// Hardware address of the host side.
    pub host_mac: [u8; 6],
}

/// The loaded object. Cheap to clone; clones are the same data path.
#[derive(Clone, Debug)]
pub struct DataPath {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    bpffs_dir: PathBuf,
    rollback: Rollback,
    cgroup: PathBuf,
    tcx: bool,
    dual_stack: bool,
    masquerade: Masquerade,
    aliases: AliasBook,
    firewall: FirewallTable,
    /// Whether the maps have the pods that were connected before they were made.
    has_pods: watch::Sender<bool>,
    loaded: Mutex<Loaded>,
    domains: Mutex<Domains>,
}

#[derive(Debug)]
struct Loaded {
    log: Option<ProgramLog>,
    ebpf: Ebpf,
    maps: Maps,
    isolated: Isolated,
    xdp: Attachment,
}

type TypedMap<K, V> = HashMap<MapData, <K as Entry>::Bytes, <V as Entry>::Bytes>;

struct Maps {
    frontends: TypedMap<FrontendKey, Frontend>,
    backends: TypedMap<BackendKey, Backend>,
    slots: Slots,
    places: PlacesMap,
    sources: LpmTrie<MapData, <Source as Entry>::Bytes, u32>,
    sources_6: LpmTrie<MapData, <Range6 as Entry>::Bytes, u32>,
    service_cidrs: LpmTrie<MapData, <Range6 as Entry>::Bytes, u32>,
    peers: TypedMap<PeerKey, Peer>,
    udp_flows: TypedMap<UdpFlowKey, Backend>,
    connected: TypedMap<UdpFlowKey, Backend>,
    node: Array<MapData, u32>,
    node_6: Array<MapData, u32>,
    quiet: Array<MapData, u32>,
    addresses: HashMap<MapData, u32, u32>,
    pods: HashMap<MapData, u32, <Pod as Entry>::Bytes>,
    namespaces: HashMap<MapData, u64, u32>,
    links: LinkMaps,
    host_flows: HostFlowMaps,
    policy: PolicyMaps,
    counts: Counts,
    aliases: AliasMaps,
}

impl std::fmt::Debug for Maps {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Maps").finish_non_exhaustive()
    }
}

impl Maps {
    /// Makes `namespace` the one of its owner, and no other.
    fn set_namespace(&mut self, owner: u32, namespace: u64) -> Result<(), DataPathError> {
        self.namespaces
            .insert(&namespace, &owner, 0)
            .map_err(|source| map_error(map::NAMESPACES, source))?;
        self.remove_namespaces(owner, Some(namespace))
    }

    fn remove_namespaces(&mut self, owner: u32, keep: Option<u64>) -> Result<(), DataPathError> {
        let data = aya::maps::IterableMap::map(&self.namespaces);
        let all = bpf::entries::entries::<u64, u32>(data.fd().as_fd());
        for (namespace, other) in all.map_err(|source| map_error(map::NAMESPACES, source.into()))? {
            if other == owner
                && Some(namespace) != keep
                && let Err(source) = self.namespaces.remove(&namespace)
                && !is_not_found(&source)
            {
                return Err(map_error(map::NAMESPACES, source));
            }
        }
        Ok(())
    }

    /// Puts a pod at its address, and at the one it has of IPv6.
    fn put_pod(
        &mut self,
        aliases: &AliasBook,
        address: u32,
        entry: &Pod,
    ) -> Result<(), DataPathError> {
        let second = self.aliases.second(aliases, address)?;
        self.aliases.write(aliases, second)?;
        for at in second.into_iter().chain([address]) {
            self.pods
                .insert(&at, &entry.to_bytes(), 0)
                .map_err(|source| map_error(map::PODS, source))?;
        }
        Ok(())
    }

    fn remove_pod(&mut self, aliases: &AliasBook, address: u32) -> Result<(), DataPathError> {
        self.remove_namespaces(address, None)?;
        let second = self.aliases.second(aliases, address)?;
        self.aliases.set_second(address, None)?;
        for at in second.into_iter().chain([address]) {
            self.policy.remove_pod(at)?;
            if let Err(source) = self.pods.remove(&at)
                && !is_not_found(&source)
            {
                return Err(map_error(map::PODS, source));
            }
        }
        Ok(())
    }
}

impl DataPath {
    /// Loads the object, adopting what is pinned under [`ServiceConfig::bpffs_dir`], and
    /// attaches what is not attached yet.
    pub fn open(config: &ServiceConfig) -> Result<Self, DataPathError> {
        Self::open_with(config, hook::has_tcx(), &probe::object()?, verify::AT_START)
    }

    /// As on a kernel before 6.6.
    #[cfg(test)]
    pub(crate) fn open_without_tcx(config: &ServiceConfig) -> Result<Self, DataPathError> {
        Self::open_with(config, false, OBJECT, verify::AT_START)
    }

    fn open_with(
        config: &ServiceConfig,
        tcx: bool,
        object: &[u8],
        classifiers: &[&'static str],
    ) -> Result<Self, DataPathError> {
        bpffs::mount_for(&config.bpffs_dir)?;
        let parameters = Parameters::of(config);
        let mut ebpf = parameters.load(&config.bpffs_dir, object, classifiers)?;
        pins::create_directory(&config.bpffs_dir.join("links"))?;
        let has_pods = !pins::has_others(&config.bpffs_dir);
        let log = ProgramLog::of(&mut ebpf);
        let mut maps = Maps {
            frontends: take(&mut ebpf, map::FRONTENDS)?,
            backends: take(&mut ebpf, map::BACKENDS)?,
            slots: Slots::new(&config.bpffs_dir, &parameters.sizes),
            places: take(&mut ebpf, map::PLACES)?,
            sources: take(&mut ebpf, map::SOURCES)?,
            sources_6: take(&mut ebpf, map::SOURCES_6)?,
            service_cidrs: take(&mut ebpf, map::SERVICE_CIDRS)?,
            peers: take(&mut ebpf, map::PEERS)?,
            udp_flows: take(&mut ebpf, map::UDP_FLOWS)?,
            connected: take(&mut ebpf, map::CONNECTED)?,
            node: take(&mut ebpf, map::NODE)?,
            node_6: take(&mut ebpf, map::NODE_6)?,
            quiet: take(&mut ebpf, map::QUIET)?,
            addresses: take(&mut ebpf, map::ADDRESSES)?,
            pods: take(&mut ebpf, map::PODS)?,
            namespaces: take(&mut ebpf, map::NAMESPACES)?,
            links: LinkMaps::take(&mut ebpf)?,
            host_flows: HostFlowMaps::take(&mut ebpf)?,
            policy: PolicyMaps::take(&mut ebpf)?,
            counts: take(&mut ebpf, map::SERVICES)?,
            aliases: AliasMaps::take(&mut ebpf, Tables::at(&config.bpffs_dir))?,
        };
        let domains = Mutex::new(Domains::take(&mut ebpf, &config.bpffs_dir)?);
        let aliases = AliasBook::default();
        aliases.adopt(maps.aliases.read()?);
        maps.set_namespace(HOST, own_namespace()?)?;
        let xdp = Attachment::new(config, take(&mut ebpf, map::XDP_PAUSED)?);
        let data_path = Self {
            inner: Arc::new(Inner {
                bpffs_dir: config.bpffs_dir.clone(),
                rollback: config.rollback.clone(),
                cgroup: config.attach_cgroup.clone(),
                tcx,
                dual_stack: config.dual_stack,
                masquerade: config.masquerade,
                aliases,
                firewall: FirewallTable::new(config),
                domains,
                has_pods: watch::Sender::new(has_pods),
                loaded: Mutex::new(Loaded {
                    log,
                    ebpf,
                    maps,
                    isolated: Isolated::default(),
                    xdp,
                }),
            }),
        };
        data_path.attach_cgroup(false)?;
        Ok(data_path)
    }

    /// What the programs write, when they are built to; once.
    pub(super) fn take_log(&self) -> Option<ProgramLog> {
        self.inner.loaded.lock().log.take()
    }

    /// Lets all adopted links run this process's programs, and drops maps of other versions.
    pub(super) fn activate(&self) -> Result<(), DataPathError> {
        self.attach_cgroup(true)?;
        pins::remove_others(&self.inner.bpffs_dir, &self.inner.rollback)
    }

    /// Whether programs are put on interfaces by TCX.
    pub(crate) fn has_tcx(&self) -> bool {
        self.inner.tcx
    }

    /// The pods that are connected have been [attached](Self::attach_pod).
    pub(crate) fn set_has_pods(&self) {
        self.inner.has_pods.send_replace(true);
    }

    /// True once the maps have the pods that are connected: at once, but after an upgrade to others.
    pub(super) fn has_pods(&self) -> watch::Receiver<bool> {
        self.inner.has_pods.subscribe()
    }

    pub(super) fn is_dual_stack(&self) -> bool {
        self.inner.dual_stack
    }

    pub(crate) fn bpffs_dir(&self) -> &Path {
        &self.inner.bpffs_dir
    }

    fn link_pin(&self, name: &str) -> PathBuf {
        self.inner.bpffs_dir.join("links").join(name)
    }

    /// Puts a pod on the fast path: other pods of this node reach it directly, and what it
    /// sends is checked. Repeating it is harmless and renews the program.
    pub fn attach_pod(&self, pod: &PodLink) -> Result<(), DataPathError> {
        let mut loaded = self.inner.loaded.lock();
        let before = loaded.pod(pod.address)?;
        let translation = pod
            .translation
            .unwrap_or_else(|| before.map_or(0, |it| it.flags & (PER_PACKET | AT_SOCKET)));
        let entry = Pod {
            ifindex: pod.ifindex,
            // None is the caller's own, where no socket of the pod's is found.
            namespace: pod.namespace_id.unwrap_or(-1).cast_unsigned(),
            pod_mac: pod.pod_mac,
            host_mac: pod.host_mac,
            flags: translation | if pod.is_limited { LIMITED } else { 0 },
            ..Pod::default()
        };
        let entry = loaded.isolated(pod, entry, before)?;
        loaded.isolated.connect(pod);
        let aliases = &self.inner.aliases;
        let second = pod.address_6.filter(|_| self.inner.dual_stack);
        loaded.maps.aliases.set_second(wire(pod.address), second)?;
        loaded.maps.put_pod(aliases, wire(pod.address), &entry)?;
        // After the entry, without which the program drops the traffic of a running pod.
        self.watch_ingress(&mut loaded, pod, &entry)?;
        let rules = |entry: Pod| (entry.ifindex, entry.ingress, entry.egress);
        if before.map(rules) != Some(rules(entry)) {
            // What is remembered of flows may be of another pod that had the address.
            loaded.maps.policy.judge_again()?;
        }
        if let Some(namespace) = pod.namespace {
            loaded.maps.set_namespace(wire(pod.address), namespace)?;
        }
        let hook = Hook {
            program: program::POD_EGRESS,
            interface: &pod.interface,
            direction: TcAttachType::Ingress,
        };
        let pin = self.pod_pin(&pod.interface);
        if pod.is_netkit {
            hook.attach_netkit(&mut loaded.ebpf, pod.ifindex, &pin)
        } else if self.inner.tcx {
            hook.attach_tcx(&mut loaded.ebpf, pod.ifindex, &pin)
        } else {
            hook.attach_clsact(&mut loaded.ebpf)
        }
    }

    /// Takes note of a pod that others have connected: Services exist in its network namespace, and
    /// it is here. Its packets take the host's ordinary way.
    pub(crate) fn know_pod(
        &self,
        address: Ipv4Addr,
        address_6: Option<Ipv6Addr>,
        namespace: u64,
    ) -> Result<(), DataPathError> {
        let mut loaded = self.inner.loaded.lock();
        let entry = Pod {
            // None, as nobody's.
            namespace: u32::MAX,
            ..Pod::default()
        };
        let second = address_6.filter(|_| self.inner.dual_stack);
        let maps = &mut loaded.maps;
        maps.aliases.set_second(wire(address), second)?;
        maps.put_pod(&self.inner.aliases, wire(address), &entry)?;
        loaded.maps.set_namespace(wire(address), namespace)
    }

    /// The end of [`know_pod`](Self::know_pod).
    pub(crate) fn forget_pod(&self, address: Ipv4Addr) -> Result<(), DataPathError> {
        let mut loaded = self.inner.loaded.lock();
        loaded.maps.remove_pod(&self.inner.aliases, wire(address))
    }

    fn pod_pin(&self, interface: &str) -> PathBuf {
        self.link_pin(&format!("pod-{interface}"))
    }

    /// Takes a pod off the fast path. The program of its interface goes with that or here,
    /// whichever comes first.
    pub fn detach_pod(&self, interface: &str, address: Ipv4Addr) -> Result<(), DataPathError> {
        let mut loaded = self.inner.loaded.lock();
        loaded.isolated.disconnect(|other| other == address);
        let aliases = &self.inner.aliases;
        loaded.maps.remove_pod(aliases, wire(address))?;
        remove_pin(&self.policy_pin(interface))?;
        remove_pin(&self.pod_pin(interface))
    }

    /// Removes map entries and link pins of pods other than `live` (interface, address).
    pub fn retain_pods(&self, live: &[(String, Ipv4Addr)]) -> Result<(), DataPathError> {
        let mut loaded = self.inner.loaded.lock();
        let aliases = &self.inner.aliases;
        let keep: Vec<u32> = live.iter().map(|(_, address)| wire(*address)).collect();
        let known = collect(map::PODS, loaded.maps.pods.keys())?;
        let known = known.into_iter().filter(|key| !is_alias(*key));
        for address in known.filter(|key| !keep.contains(key)) {
            loaded.maps.remove_pod(aliases, address)?;
        }
        let known = collect(map::NAMESPACES, loaded.maps.namespaces.iter())?;
        for (_, owner) in known {
            if owner != HOST && !keep.contains(&owner) {
                loaded.maps.remove_pod(aliases, owner)?;
            }
        }
        loaded
            .isolated
            .disconnect(|address| !keep.contains(&wire(address)));
        let pins = |(name, _): &(String, Ipv4Addr)| [self.pod_pin(name), self.policy_pin(name)];
        let keep: Vec<PathBuf> = live.iter().flat_map(pins).collect();
        let links = std::fs::read_dir(self.inner.bpffs_dir.join("links"));
        for entry in links.into_iter().flatten().flatten() {
            let path = entry.path();
            let name = entry.file_name();
            let name = name.to_string_lossy();
            let is_pod = name.starts_with("pod-") || name.starts_with("policy-");
            if is_pod && !keep.contains(&path) {
                remove_pin(&path)?;
            }
        }
        Ok(())
    }

    /// The pods on the fast path.
    pub fn pods(&self) -> Result<Vec<(Ipv4Addr, u32)>, DataPathError> {
        let loaded = self.inner.loaded.lock();
        let pods = collect(map::PODS, loaded.maps.pods.iter())?;
        Ok(pods
            .into_iter()
            .filter(|(address, _)| !is_alias(*address))
            .map(|(address, pod)| {
                (
                    Ipv4Addr::from(address.to_ne_bytes()),
                    Pod::from_bytes(pod).ifindex,
                )
            })
            .collect())
    }

    /// The table of what the maps hold.
    pub(super) fn read_table(&self) -> Result<Table, DataPathError> {
        let loaded = self.inner.loaded.lock();
        let frontends = collect(map::FRONTENDS, loaded.maps.frontends.iter())?;
        let backends = collect(map::BACKENDS, loaded.maps.backends.iter())?;
        let sources = collect(map::SOURCES, loaded.maps.sources.iter())?;
        let sources_6 = collect(map::SOURCES_6, loaded.maps.sources_6.iter())?;
        let sources = sources.into_iter().map(|(key, is_in)| {
            let (service, range) = source_range(&key);
            (service, IpNet::V4(range), is_in != 0)
        });
        let sources_6 = sources_6.into_iter().map(|(key, is_in)| {
            let (service, range) = aliases::range(&key);
            (service, IpNet::V6(range), is_in != 0)
        });
        let places = places::keys(&loaded.maps.places)?;
        Ok(Table::adopt(
            frontends
                .into_iter()
                .map(|(key, value)| (FrontendKey::from_bytes(key), Frontend::from_bytes(value))),
            backends
                .into_iter()
                .map(|(key, value)| (BackendKey::from_bytes(key), Backend::from_bytes(value))),
            sources.chain(sources_6),
            places,
        ))
    }

    /// Performs writes in their order. An error comes with the number of those before it, which are done.
    pub(super) fn write(&self, ops: &[Op]) -> Result<(), (usize, DataPathError)> {
        self.prepare_frontends(ops);
        self.prepare_backends(ops);
        let mut loaded = self.inner.loaded.lock();
        let maps = &mut loaded.maps;
        let aliases = &self.inner.aliases;
        // Where there is no room for one's address, those before it are done all the same.
        let tell = |op: &Op| maps.aliases.write(aliases, op.address());
        let mut told = ops.iter().map(tell).enumerate();
        let lack = told.find_map(|(at, told)| Some((at, told.err()?)));
        let possible = &ops[..lack.as_ref().map_or(ops.len(), |(at, _)| *at)];
        let mut done = 0;
        while done < possible.len() {
            match maps.write(aliases, &possible[done..]) {
                Ok(written) => done += written,
                Err((written, error)) => {
                    done += written;
                    maps.grow(error).map_err(|error| (done, error))?;
                }
            }
        }
        lack.map_or(Ok(()), Err)
    }
}

/// Puts those at the beginning of `ops` of which `entry` makes entries into a map, and says how many. An
/// error comes with the number of those before it, which are there.
fn put_all<K: Plain, V: Plain>(
    name: &'static str,
    map: &mut HashMap<MapData, K, V>,
    ops: &[Op],
    entry: impl Fn(&Op) -> Option<(K, V)>,
) -> Result<usize, (usize, DataPathError)> {
    let entries: Vec<(K, V)> = ops.iter().map_while(entry).collect();
    let count = entries.len();
    let written = match entries[..] {
        [(key, value)] => map.insert(&key, &value, 0).map_err(|error| (0, error)),
        _ => bpf::entries::put(map, entries).map_err(|(written, error)| (written, error.into())),
    };
    written.map_err(|(written, source)| (written, map_error(name, source)))?;
    Ok(count)
}

impl Maps {
    /// Performs the first of the writes, with those after it that fit into the same call, and says how many
    /// these are. An error comes with the number of those that are done.
    fn write(&mut self, aliases: &AliasBook, ops: &[Op]) -> Result<usize, (usize, DataPathError)> {
        let Some(op) = ops.first() else { return Ok(0) };
        let written = match op {
            // A Service's endpoints cost one call, and so do many new Services.
            Op::PutBackend(..) => {
                return put_all(map::BACKENDS, &mut self.backends, ops, |op| match op {
                    Op::PutBackend(key, value) => Some((key.to_bytes(), value.to_bytes())),
                    _ => None,
                });
            }
            Op::PutFrontend(..) => {
                let mut frontends = ops.iter().map_while(|op| match op {
                    Op::PutFrontend(_, frontend) => Some(frontend),
                    _ => None,
                });
                if frontends.any(|frontend| frontend.affinity != 0) {
                    self.slots.prepare_affinity().map_err(|error| (0, error))?;
                }
                return put_all(map::FRONTENDS, &mut self.frontends, ops, |op| match op {
                    Op::PutFrontend(key, value) => Some((key.to_bytes(), value.to_bytes())),
                    _ => None,
                });
            }
            Op::RemoveFrontend(key) => match self.frontends.remove(&key.to_bytes()) {
                Err(source) if !is_not_found(&source) => Err(map_error(map::FRONTENDS, source)),
                _ => Ok(()),
            },
            Op::RemoveBackend(key) => match self.backends.remove(&key.to_bytes()) {
                Err(source) if !is_not_found(&source) => Err(map_error(map::BACKENDS, source)),
                _ => Ok(()),
            },
            Op::PutSource(service, range, is_in) => match range {
                IpNet::V4(range) => {
                    let key = source_key(*service, *range);
                    put_range(map::SOURCES, &mut self.sources, &key, u32::from(*is_in))
                }
                IpNet::V6(range) => {
                    let key = aliases::range_key(*service, *range);
                    put_range(map::SOURCES_6, &mut self.sources_6, &key, u32::from(*is_in))
                }
            },
            Op::RemoveSource(service, range) => match range {
                IpNet::V4(range) => {
                    let key = source_key(*service, *range);
                    remove_range(map::SOURCES, &mut self.sources, &key)
                }
                IpNet::V6(range) => {
                    let key = aliases::range_key(*service, *range);
                    remove_range(map::SOURCES_6, &mut self.sources_6, &key)
                }
            },
            Op::PutPlaces(service, arrangement) => {
                places::put(&mut self.places, aliases, *service, arrangement)
            }
            Op::RemovePlaces(service, parts) => {
                places::remove(&mut self.places, *service, parts.clone())
            }
        };
        written.map(|()| 1).map_err(|error| (0, error))
    }
}

/// The namespace of the calling thread, which is the host's.
fn own_namespace() -> Result<u64, DataPathError> {
    let cookie = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).and_then(sys::netns::cookie);
    cookie.map_err(DataPathError::Namespace)
}

/// Removes an instance's pins, which ends its data path.
pub(super) fn remove_pins(bpffs_dir: &Path) -> Result<(), DataPathError> {
    // Links first, so that no program runs on maps that are going.
    remove_clsact(&bpffs_dir.join("links"), |_| false)?;
    bpffs::remove(&bpffs_dir.join("links"))?;
    bpffs::remove(bpffs_dir)?;
    bpffs::unmount_own(bpffs_dir);
    Ok(())
}

fn wire(address: Ipv4Addr) -> u32 {
    u32::from_ne_bytes(address.octets())
}

fn put_range<K: Plain>(
    name: &'static str,
    trie: &mut LpmTrie<MapData, K, u32>,
    key: &Key<K>,
    value: u32,
) -> Result<(), DataPathError> {
    trie.insert(key, &value, 0)
        .map_err(|source| map_error(name, source))
}

fn remove_range<K: Plain>(
    name: &'static str,
    trie: &mut LpmTrie<MapData, K, u32>,
    key: &Key<K>,
) -> Result<(), DataPathError> {
    match trie.remove(key) {
        Err(source) if !is_not_found(&source) => Err(map_error(name, source)),
        _ => Ok(()),
    }
}

fn take<M: TryFrom<Map, Error = MapError>>(
    ebpf: &mut Ebpf,
    name: &'static str,
) -> Result<M, DataPathError> {
    let map = ebpf.take_map(name).ok_or(DataPathError::Missing(name))?;
    M::try_from(map).map_err(|source| map_error(name, source))
}

/// Bits of a [`Source`] before its address, which all count.
const SERVICE_BITS: u32 = 32;

/// A range as the prefix it is in the map.
fn source_key(service: u32, range: Ipv4Net) -> Key<<Source as Entry>::Bytes> {
    let source = Source {
        service,
        address: wire(range.network()),
    };
    Key::new(
        SERVICE_BITS + u32::from(range.prefix_len()),
        source.to_bytes(),
    )
}

fn source_range(key: &Key<<Source as Entry>::Bytes>) -> (u32, Ipv4Net) {
    let source = Source::from_bytes(key.data());
    let length = key.prefix_len().saturating_sub(SERVICE_BITS);
    let network = Ipv4Addr::from(source.address.to_ne_bytes());
    let range = network.net(u8::try_from(length).unwrap_or(32));
    (source.service, range)
}

fn collect<T>(
    map: &'static str,
    items: impl Iterator<Item = Result<T, MapError>>,
) -> Result<Vec<T>, DataPathError> {
    items
        .collect::<Result<_, _>>()
        .map_err(|source| map_error(map, source))
}

fn map_error(map: &'static str, source: MapError) -> DataPathError {
    match os_error(&source) {
        Some(libc::E2BIG | libc::ENOSPC) => DataPathError::MapFull { map },
        _ => DataPathError::Map {
            map,
            source: Box::new(source),
        },
    }
}

#[cfg(test)]
mod tests;
