//! Performs the writes that the table plans, so that one that fails allows nothing more.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use pintle_ebpf_abi::NO_PORT;
use pintle_ebpf_abi::identity::{directory_of, is_indirect};

use super::super::table::{Op, Table, Wanted};
use super::LocalPod;
use crate::service::{DataPath, DataPathError, RemoteRange};

/// Performs what the table plans.
pub(super) struct Writer<'a> {
    pub(super) data_path: &'a DataPath,
    pub(super) table: &'a mut Table,
    /// Something that flows were allowed by may have changed.
    pub(super) has_written: bool,
}

impl Writer<'_> {
    pub(super) fn write(
        &mut self,
        wanted: &Wanted,
        pods: &BTreeMap<String, LocalPod>,
        unsettled: &mut BTreeSet<String>,
    ) -> Result<(), DataPathError> {
        let additions = self.table.additions(wanted);
        let mut added = self.perform(additions);
        let isolated = self.isolate(pods, unsettled);
        // No pod refers to any of these now, but for those that could not be given others.
        let removals = self.table.removals(wanted);
        let removed = self.perform(removals);
        let unused = self.table.unused_ports();
        let cleared = self.perform(unused);
        if added.is_err() {
            // There may be room now.
            let additions = self.table.additions(wanted);
            added = self.perform(additions);
        }
        added.and(isolated).and(removed).and(cleared)
    }

    /// Gives pods their rule sets. Those that cannot have them stay unsettled; returns why the first
    /// one cannot.
    fn isolate(
        &mut self,
        pods: &BTreeMap<String, LocalPod>,
        unsettled: &mut BTreeSet<String>,
    ) -> Result<(), DataPathError> {
        let mut result = Ok(());
        unsettled.retain(|uid| {
            let isolation = pods.get(uid).map_or_default(|pod| pod.isolation);
            match self.data_path.isolate(uid, isolation) {
                Ok(has_others) => {
                    self.has_written |= has_others;
                    false
                }
                Err(error) => {
                    self.has_written = true;
                    if result.is_ok() {
                        result = Err(error);
                    }
                    true
                }
            }
        });
        result
    }

    /// Performs writes in their order, but for those that would allow more after one that failed.
    /// Returns the first error.
    fn perform(&mut self, ops: Vec<Op>) -> Result<(), DataPathError> {
        let mut result = Ok(());
        let mut missing_ports: BTreeSet<u32> = BTreeSet::new();
        let mut broken_rules: BTreeSet<u32> = BTreeSet::new();
        for mut op in ops {
            if let Op::PutRange { rules, ports, .. } = &op
                && is_indirect(*ports)
                && broken_rules.contains(&directory_of(*ports))
            {
                broken_rules.insert(*rules);
            }
            // Exceptions come before the range that they are from, and go after it.
            if let Op::PutRange { rules, .. } | Op::RemoveRange { rules, .. } = &op
                && broken_rules.contains(&unit_of(*rules))
            {
                continue;
            }
            if let Op::PutRange { ports, .. } = &mut op
                && missing_ports.contains(ports)
            {
                *ports = NO_PORT;
            }
            self.has_written = true;
            if let Err(error) = self.perform_one(&op) {
                match op {
                    Op::PutPorts(id, _) => missing_ports.insert(id),
                    Op::PutRange { rules, .. } | Op::RemoveRange { rules, .. } => {
                        broken_rules.insert(unit_of(rules))
                    }
                    Op::RemovePorts(..) => false,
                };
                result = result.and(Err(error));
            } else {
                self.table.commit(&op);
            }
        }
        result
    }

    fn perform_one(&self, op: &Op) -> Result<(), DataPathError> {
        match op {
            Op::PutPorts(id, ports) => self.data_path.put_ports(*id, &ports.prefixes()),
            Op::RemovePorts(id, ports) => self.data_path.remove_ports(*id, &ports.prefixes()),
            Op::PutRange {
                rules,
                range,
                ports,
            } => self.data_path.put_remote(&remote(*rules, *range, *ports)),
            Op::RemoveRange { rules, range } => {
                self.data_path.remove_remote(&remote(*rules, *range, 0))
            }
        }
    }
}

/// What is incomplete as a whole if one of its entries is missing: a rule set, or a directory with its tables.
fn unit_of(number: u32) -> u32 {
    if is_indirect(number) {
        directory_of(number)
    } else {
        number
    }
}

fn remote(rules: u32, range: IpNet, ports: u32) -> RemoteRange {
    RemoteRange {
        rules,
        range,
        ports,
    }
}
