//! Checks by counts that one workload costs the servers the same among ten times as many pods.

use std::thread::sleep;

use anyhow::{Context, Result, ensure};
use pintle_lab::Request;

use super::client::Client;
use super::cluster::{Cluster, SERVERS};
use super::{APPS, POLL, SERVICES, create, create_service, items, wait, wait_ready};
use crate::bench::Figure;
use crate::bench::fleet::plain;

const METRIC: &str = "pintle_informer_listed_objects_total ";
const NAME: &str = "counted";
/// The least count holds, because other work goes on beside the workload.
const ATTEMPTS: usize = 3;
/// The count may double, and grow by so many more objects.
const TOLERANCE: u64 = 50;

/// The objects that all servers have listed from their informers. `None` for 0.5.0, which does not count them.
fn listed(cluster: &Cluster) -> Result<Option<u64>> {
    let mut sum = 0;
    for server in 0..SERVERS {
        let page = cluster.api(server).text("/metrics")?;
        let Some(count) = page.lines().find_map(|line| line.strip_prefix(METRIC)) else {
            return Ok(None);
        };
        sum += count.parse::<u64>().context("invalid count of objects")?;
    }
    Ok(Some(sum))
}

/// The objects that are listed while a Deployment with one pod and its Service come and go.
pub(super) fn of_one_workload(cluster: &Cluster, api: &mut Client<'_>) -> Result<Option<u64>> {
    let mut counts = Vec::new();
    for _ in 0..ATTEMPTS {
        let Some(before) = listed(cluster)? else {
            return Ok(None);
        };
        create_service(api, NAME)?;
        create(api, "Deployment", NAME, Some(1), false)?;
        wait_ready(api, NAME)?;
        api.call(&Request::delete(&format!("{SERVICES}/{NAME}")))?;
        api.call(&Request::delete(&format!("{APPS}/deployments/{NAME}")))?;
        let pods = format!("/api/v1/namespaces/default/pods?labelSelector=app={NAME}");
        wait(api, &pods, items)?;
        sleep(5 * POLL);
        counts.extend(listed(cluster)?.map(|after| after.saturating_sub(before)));
    }
    Ok(counts.into_iter().min())
}

/// Compares the counts with a tenth of the pods and with all.
pub(super) fn check(small: Option<u64>, large: Option<u64>) -> Result<Vec<Figure>> {
    let Some((small, large)) = small.zip(large) else {
        println!("scale: this binary does not count its work, so that is not checked");
        return Ok(Vec::new());
    };
    ensure!(
        large <= 2 * small + TOLERANCE,
        "one workload made the servers list {small} objects with a tenth of the pods, and {large} with all"
    );
    let figure = |pods: &str, count: u64| {
        plain(
            &format!("listed for one workload, {pods}"),
            "objects",
            count as f64,
        )
    };
    Ok(vec![
        figure("a tenth of the pods", small),
        figure("all pods", large),
    ])
}
