//! Finds routing rules that hide the routes to pods, which are in the main table.

use std::net::IpAddr;

use ipnet::IpNet;
use pintle_kube_types::cidr::nth;

use super::way_to;
use crate::netlink::NetlinkError;

/// Describes the first packet from one of the node's `sources` to a pod that the main table would not route. Each of
/// `pod_cidrs` must have a route there.
pub(crate) fn diverted(
    sources: &[IpAddr],
    pod_cidrs: &[IpNet],
) -> Result<Option<String>, NetlinkError> {
    for &pods in pod_cidrs {
        let Some(pod) = nth(pods, 2) else { continue };
        for &source in sources.iter().filter(|it| it.is_ipv4() == pod.is_ipv4()) {
            let packets = format!("packets from {source} to the pods in {pods}");
            match way_to(pod, Some((source, None)))? {
                Some(route) if route.is_main => {}
                Some(route) => {
                    let link = route.interface.map(|it| format!(" on {it}"));
                    return Ok(Some(format!(
                        "a routing rule sends {packets} by the route to {}{}",
                        route.range,
                        link.unwrap_or_default()
                    )));
                }
                None => return Ok(Some(format!("the kernel's routing rejects {packets}"))),
            }
        }
    }
    Ok(None)
}
