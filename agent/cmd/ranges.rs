//! Refuses a cluster whose ranges hold an address of this machine: what is sent there would be for a pod or a
//! Service.
//!
//! Asked when a cluster begins here, or this machine joins one. A node that has got another address since then starts
//! all the same, for its pods go on; the log and `pintle status` say what is wrong. Of the link's network only what
//! this machine has counts: who has a large one may leave a part of it to the cluster.

use std::net::IpAddr;

use pintle_agent::node::LinkAddress;
use pintle_control_plane::GivenRange;
use pintle_control_plane::cidr::{self, IpNet};
use pintle_datapath::links::HostLinks;
use pintle_datapath::netlink::NetlinkError;

use crate::config::{Role, Settings};

/// A range that this machine lies in.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RangeError {
    #[error("{range}: contains this machine's address {own}; use {instead}")]
    Given {
        range: GivenRange,
        own: LinkAddress,
        instead: String,
    },
    #[error(
        "the cluster's {range} contains this machine's address {own}; change the address, or create a cluster with a different CIDR"
    )]
    Cluster { range: GivenRange, own: LinkAddress },
    #[error(transparent)]
    Links(#[from] NetlinkError),
}

/// The config file's setting for load balancers.
const BALANCED: &str = "loadBalancerRanges";
/// Private ranges of which some network here may have one, but hardly all.
const PRIVATE: [[u8; 2]; 5] = [[10, 244], [10, 96], [172, 24], [172, 28], [192, 168]];

/// Looks at the addresses of all links.
pub(crate) fn check(settings: &Settings, node: IpAddr, is_new: bool) -> Result<(), RangeError> {
    let found = find(settings, &LinkAddress::of(&HostLinks::read()?, node));
    if let Err(error) = &found
        && !is_new
    {
        tracing::warn!("{error}");
        return Ok(());
    }
    found
}

fn find(settings: &Settings, all: &[LinkAddress]) -> Result<(), RangeError> {
    let balanced = settings.server.load_balancer_ranges();
    let balanced = balanced.filter(|it| !settings.server.names_address(*it));
    let balanced = balanced.map(|range| GivenRange {
        option: BALANCED,
        range,
    });
    let mut ranges = GivenRange::all("--pod-cidr", settings.pod_cidr)
        .chain(GivenRange::all("--service-cidr", settings.service_cidr))
        .chain(balanced);
    let taken = ranges.find_map(|given| {
        let is_of_plugins = given.option == "--pod-cidr" && !settings.node.has_own_network();
        let own = all
            .iter()
            .find(|own| own.conflicts(given.range, is_of_plugins))?;
        Some((given, own.clone()))
    });
    let Some((range, own)) = taken else {
        return Ok(());
    };
    let instead = if range.option == BALANCED {
        "unused addresses on its subnet".to_owned()
    } else if settings.role == Role::Agent
        || settings.server.joined.is_some()
        // Where another server has begun the cluster, it refuses other ranges.
        || settings.server.datastore.is_some()
    {
        return Err(RangeError::Cluster { range, own });
    } else {
        match unused(settings, all) {
            Some(other) if own.address.is_ipv4() => format!("a different CIDR, such as {other}"),
            _ => "a different CIDR".to_owned(),
        }
    };
    Err(RangeError::Given {
        range,
        own,
        instead,
    })
}

/// A range that neither the machine's links nor the cluster has.
fn unused(settings: &Settings, all: &[LinkAddress]) -> Option<IpNet> {
    let subnet = |own: &LinkAddress| format!("{}/{}", own.address, own.prefix).parse().ok();
    let ranges = settings.pod_cidr.iter().chain(settings.service_cidr.iter());
    let taken: Vec<IpNet> = ranges.chain(all.iter().filter_map(subnet)).collect();
    let private = PRIVATE.into_iter();
    let mut private = private.map(|[a, b]| IpNet::new_assert([a, b, 0, 0].into(), 16));
    private.find(|range| !taken.iter().any(|taken| cidr::overlaps(*taken, *range)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::tests::resolve;

    fn found(flags: &[&str], own: &str, prefix: u32) -> String {
        let own = LinkAddress {
            address: own.parse().unwrap(),
            prefix,
            interface: "eth0".to_owned(),
            is_on_node_link: true,
        };
        let found = find(&resolve(flags).unwrap(), &[own]);
        found.map_or_else(|error| error.to_string(), |()| String::new())
    }

    #[test]
    fn a_range_with_the_machine_in_it_is_refused_with_one_that_will_do() {
        assert_eq!(
            found(&["--pod-cidr", "10.42.0.0/16"], "10.42.0.7", 16),
            "--pod-cidr 10.42.0.0/16: contains this machine's address 10.42.0.7/16 on eth0; use a \
             different CIDR, such as 10.244.0.0/16"
        );
        assert_eq!(
            found(&[], "10.96.3.1", 8),
            "--service-cidr 10.96.0.0/16 (the default): contains this machine's address \
             10.96.3.1/8 on eth0; use a different CIDR, such as 172.24.0.0/16"
        );
        assert_eq!(
            found(&[], "10.42.0.7", 8),
            "",
            "the rest of a large network"
        );
        assert_eq!(found(&[], "192.168.1.7", 24), "");
    }

    #[test]
    fn load_balancers_may_have_the_machines_address_but_no_range_with_it() {
        for (range, is_allowed) in [("192.0.2.7/32", true), ("192.0.2.7-192.0.2.20", false)] {
            let error = found(&["--load-balancer-range", range], "192.0.2.7", 24);
            assert_eq!(error.is_empty(), is_allowed, "{error}");
        }
    }

    #[test]
    fn no_other_range_is_proposed_where_a_cluster_may_have_its_own() {
        let shared = ["--pod-cidr", "10.42.0.0/16", "--datastore", "etcd://db1"];
        assert_eq!(
            found(&shared, "10.42.0.7", 16),
            "the cluster's --pod-cidr 10.42.0.0/16 contains this machine's address 10.42.0.7/16 \
             on eth0; change the address, or create a cluster with a different CIDR"
        );
    }
}
