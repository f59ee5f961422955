//! Removes frontends from the pinned maps of an earlier agent, without loading any program.

use std::net::IpAddr;
use std::os::fd::AsFd as _;
use std::path::Path;

use aya::maps::{HashMap, Map, MapData, MapError};
use pintle_ebpf_abi::{ANYWHERE_6, Entry as _, Frontend, FrontendKey, is_alias, map};
use pintle_kube_types::external::ExternalPort;

use super::{DataPathError, TypedMap, map_error, pins};
use crate::sys::bpf::entries::entries;

/// Removes the frontends for which both predicates hold. The first spares most lookups of IPv6 aliases.
pub(in crate::service) fn remove_frontends(
    bpffs_dir: &Path,
    has_port: impl Fn(u16) -> bool,
    captures: impl Fn(&ExternalPort) -> bool,
) -> Result<(), DataPathError> {
    let remove = |pin: &Path| -> Result<(), MapError> {
        let data = MapData::from_pin(pin)?;
        let all = entries::<FrontendKey, Frontend>(data.fd().as_fd())?;
        let mut frontends: TypedMap<FrontendKey, Frontend> = Map::HashMap(data).try_into()?;
        for (key, _) in all {
            let port = u16::from_be(key.port);
            if !has_port(port) {
                continue;
            }
            let at = ExternalPort {
                address: address(bpffs_dir, key.address)?,
                port,
                protocol: key.protocol,
            };
            if captures(&at) {
                frontends.remove(&key.to_bytes())?;
                tracing::info!(%at, "removed a frontend at a reserved address");
            }
        }
        Ok(())
    };
    // The programs of another version serve from their own map until the first sync.
    pins::of_every_version(bpffs_dir, map::FRONTENDS)
        .try_for_each(|pin| remove(&pin))
        .map_err(|source| map_error(map::FRONTENDS, source))
}

fn address(bpffs_dir: &Path, wire: u32) -> Result<IpAddr, MapError> {
    if wire == ANYWHERE_6 {
        return Ok([0_u8; 16].into());
    }
    let v4 = wire.to_ne_bytes().into();
    if !is_alias(wire) {
        return Ok(v4);
    }
    let data = MapData::from_pin(pins::of(bpffs_dir, map::ALIASED))?;
    let aliased: HashMap<_, u32, [u8; 16]> = Map::HashMap(data).try_into()?;
    Ok(aliased.get(&wire, 0).map_or(v4, IpAddr::from))
}
