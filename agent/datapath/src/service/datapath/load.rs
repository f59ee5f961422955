//! Creates or opens the maps, and gets the programs that every node needs into the kernel. It attaches nothing.
//!
//! The verifier is the longest step of a start. After a reboot a [`Preload`](super::Preload) runs it beside the other steps, and a restart
//! takes the [programs of the last start](super::reuse).

use std::path::Path;

use aya::Ebpf;
use ipnet::IpNet;
use pintle_ebpf_abi::{link, program, table};

use super::growth::Slots;
use super::reuse::PinnedPrograms;
use super::{DataPathError, ServiceConfig, Tables, map_error, pins, resize, verify};
use crate::links::Masquerade;
use crate::service::sizes::{self, Sizes};

/// The settings that the maps and programs depend on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Parameters {
    pub(super) sizes: Sizes,
    map_memory: u64,
    /// The programs' constants, by name.
    globals: Vec<(&'static str, Vec<u8>)>,
}

impl Parameters {
    pub(super) fn of(config: &ServiceConfig) -> Self {
        let flag = |is_set| u32::from(is_set).to_ne_bytes().to_vec();
        let range = |cidr| match cidr {
            IpNet::V4(cidr) => [cidr.network().octets(), cidr.netmask().octets()].concat(),
            IpNet::V6(cidr) => [cidr.network().octets(), cidr.netmask().octets()].concat(),
        };
        let masquerades = config.masquerade == Masquerade::Ebpf;
        let mut globals = vec![
            (program::DUAL_STACK, flag(config.dual_stack)),
            (link::MASQUERADE, flag(masquerades)),
        ];
        for (cidrs, name, name_6) in [
            (
                config.cluster_ips,
                program::CLUSTER_IPS,
                program::CLUSTER_IPS_6,
            ),
            (config.pod_ips, program::POD_IPS, program::POD_IPS_6),
        ] {
            globals.push((name, range(cidrs.v4.into())));
            globals.extend(cidrs.v6.map(|v6| (name_6, range(v6.into()))));
        }
        let cpus = aya::util::online_cpus().map_or(1, |cpus| cpus.len());
        Self {
            sizes: sizes::for_cpus(sizes::within(config.map_memory, config.dual_stack), cpus),
            map_memory: config.map_memory,
            globals,
        }
    }

    /// Where these programs of the object are pinned.
    pub(super) fn pinned<'a>(
        &self,
        bpffs_dir: &'a Path,
        names: &'a [&'static str],
        object: &[u8],
    ) -> PinnedPrograms<'a> {
        PinnedPrograms::new(bpffs_dir, names, object, &self.globals)
    }

    /// Loads these classifiers and the programs of the cgroup, with the maps that are pinned in a directory.
    pub(super) fn load(
        &self,
        bpffs_dir: &Path,
        object: &[u8],
        classifiers: &[&'static str],
    ) -> Result<Ebpf, DataPathError> {
        resize::resize(bpffs_dir, &self.sizes)?;
        let mut loader = pins::loader(bpffs_dir)?;
        for (map, entries) in &self.sizes {
            loader.map_max_entries(map, sizes::first(map, *entries));
        }
        // aya refuses a pinned map of another capacity, such as one that has grown or that an earlier release sized.
        let capacities = pins::capacities(bpffs_dir);
        for (map, capacity) in &capacities {
            loader.map_max_entries(map, *capacity);
        }
        for (name, value) in &self.globals {
            loader.override_global(name, value.as_slice(), true);
        }
        let names = verify::with_cgroup(classifiers);
        let programs = self.pinned(bpffs_dir, &names, object);
        let own_maps = programs.own_maps();
        for (map, pin) in &own_maps {
            loader.map_pin_path(map, pin.as_path());
        }
        let loaded = loader.load(object);
        let mut ebpf = loaded.map_err(|source| DataPathError::Load(Box::new(source)))?;
        // The kernel makes each change of a slot wait for an RCU grace period.
        let fill_slots = || {
            let prepared = Tables::at(bpffs_dir).prepare(self.map_memory);
            prepared.map_err(|source| map_error(table::TABLES, source))?;
            Slots::new(bpffs_dir, &self.sizes).fill()
        };
        if programs.are_usable(&ebpf) {
            tracing::debug!("using the pinned BPF programs");
            fill_slots()?;
        } else {
            verify::load(&mut ebpf, &names, fill_slots)?;
            programs.replace(&mut ebpf)?;
        }
        programs.open(&mut ebpf)?;
        Ok(ebpf)
    }
}
