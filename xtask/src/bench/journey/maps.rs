//! The BPF maps that belong to a machine.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::command::output;
use crate::peers;

#[derive(Deserialize)]
struct Map {
    id: u32,
    r#type: serde_json::Value,
    bytes_memlock: u64,
}

#[derive(Deserialize)]
struct Program {
    id: u32,
    #[serde(default)]
    map_ids: Vec<u32>,
}

/// An entry of a map of maps.
#[derive(Deserialize)]
struct Slot {
    /// The bytes of a map's ID, as in `0x7d`.
    value: [String; 4],
}

impl Slot {
    fn map(&self) -> Result<u32> {
        let mut id = [0; 4];
        for (byte, text) in id.iter_mut().zip(&self.value) {
            *byte = u8::from_str_radix(text.trim_start_matches("0x"), 16)?;
        }
        Ok(u32::from_ne_bytes(id))
    }
}

pub(in crate::bench) struct Bpftool(PathBuf);

impl Bpftool {
    pub(in crate::bench) fn install(workspace: &Path) -> Result<Self> {
        peers::unpacked(workspace, "bpftool", "usr/sbin/bpftool").map(Self)
    }

    /// The IDs of all maps of the host.
    pub(super) fn all(&self) -> Result<BTreeSet<u32>> {
        let maps = self.list::<Map>("map show")?;
        Ok(maps.iter().map(|it| it.id).collect())
    }

    /// The bytes, by ID, of the maps that these processes hold: directly, via a program or via a map of maps.
    pub(super) fn held_by(&self, pids: &[u32]) -> Result<BTreeMap<u32, u64>> {
        // A descriptor may have been closed since the listing.
        let infos: String = pids
            .iter()
            .filter_map(|pid| fs::read_dir(format!("/proc/{pid}/fdinfo")).ok())
            .flatten()
            .filter_map(|entry| fs::read_to_string(entry.ok()?.path()).ok())
            .collect();
        let (mut held, programs) = (ids(&infos, "map_id:"), ids(&infos, "prog_id:"));
        for program in self.list::<Program>("prog show")? {
            if programs.contains(&program.id) {
                held.extend(program.map_ids);
            }
        }
        let maps = self.list::<Map>("map show")?;
        for map in &maps {
            let is_outer = map.r#type == "array_of_maps" || map.r#type == "hash_of_maps";
            if is_outer && held.contains(&map.id) {
                for slot in self.list::<Slot>(&format!("map dump id {}", map.id))? {
                    held.insert(slot.map()?);
                }
            }
        }
        let own = maps.iter().filter(|it| held.contains(&it.id));
        Ok(own.map(|it| (it.id, it.bytes_memlock)).collect())
    }

    fn list<T: DeserializeOwned>(&self, command: &str) -> Result<Vec<T>> {
        let text = output(Command::new(&self.0).arg("--json").args(command.split(' ')))?;
        serde_json::from_str(&text).with_context(|| format!("invalid output of bpftool {command}"))
    }
}

/// The values of a field of proc_pid_fdinfo(5).
fn ids(infos: &str, field: &str) -> BTreeSet<u32> {
    let values = infos.lines().filter_map(|line| line.strip_prefix(field));
    values.filter_map(|it| it.trim().parse().ok()).collect()
}
