//! The pod resources API, by which monitoring agents learn which container has which device.

use pintle_kube_types::access::prelude::*;
use pintle_macros::async_trait;
use pintle_proto::podresources::pod_resources_lister_server::PodResourcesLister;
use pintle_proto::podresources::{
    AllocatableResourcesRequest, AllocatableResourcesResponse, ContainerDevices,
    ContainerResources, GetPodResourcesRequest, GetPodResourcesResponse, ListPodResourcesRequest,
    ListPodResourcesResponse, NumaNode, PodResources, TopologyInfo,
};
use tonic::{Request, Response, Status};

use super::{DeviceSet, Devices};
use crate::pod::{PodEntry, PodTable};

pub(super) struct Lister {
    pub(super) devices: Devices,
    pub(super) table: PodTable,
}

/// One entry for each device and NUMA node, as the kubelet lists them.
fn entries(resource: &str, devices: &DeviceSet) -> Vec<ContainerDevices> {
    let mut entries = Vec::new();
    for (id, nodes) in devices {
        let entry = |node: Option<i64>| ContainerDevices {
            resource_name: resource.to_owned(),
            device_ids: vec![id.clone()],
            topology: node.map(|id| TopologyInfo {
                nodes: vec![NumaNode { id }],
            }),
        };
        entries.extend(nodes.iter().map(|node| entry(Some(*node))));
        entries.extend(nodes.is_empty().then(|| entry(None)));
    }
    entries
}

impl Lister {
    /// The pods that have not been torn down, with their sidecars and regular containers.
    fn pods(&self, matches: impl Fn(&PodEntry) -> bool) -> Vec<PodResources> {
        let pods = self.table.select(|it| !it.is_released && matches(it));
        let ledger = self.devices.0.ledger.borrow();
        let claims = self.devices.0.claims.borrow();
        let describe = |entry: &PodEntry| {
            let init = entry.pod.init_containers().iter();
            let sidecars = init.filter(|container| container.is_sidecar());
            let containers = sidecars.chain(entry.pod.app_containers()).map(|container| {
                let grants = ledger.of(entry.uid()).iter();
                let grants = grants.filter(|it| it.container == container.name);
                ContainerResources {
                    name: container.name.clone(),
                    dynamic_resources: claims.describe(entry.uid(), container),
                    devices: grants
                        .flat_map(|it| entries(&it.resource, &it.devices))
                        .collect(),
                }
            });
            PodResources {
                name: entry.summary.name.clone(),
                namespace: entry.summary.namespace.clone(),
                containers: containers.collect(),
            }
        };
        pods.iter().map(describe).collect()
    }
}

#[async_trait]
impl PodResourcesLister for Lister {
    async fn list(
        &self,
        _request: Request<ListPodResourcesRequest>,
    ) -> Result<Response<ListPodResourcesResponse>, Status> {
        let pod_resources = self.pods(|_| true);
        Ok(Response::new(ListPodResourcesResponse { pod_resources }))
    }

    async fn get(
        &self,
        request: Request<GetPodResourcesRequest>,
    ) -> Result<Response<GetPodResourcesResponse>, Status> {
        let GetPodResourcesRequest {
            pod_name: name,
            pod_namespace: namespace,
        } = request.into_inner();
        let mut found =
            self.pods(|it| it.summary.name == name && it.summary.namespace == namespace);
        let Some(pod) = found.pop() else {
            return Err(Status::unknown(format!(
                "pod {name} in namespace {namespace} not found"
            )));
        };
        let pod_resources = Some(pod);
        Ok(Response::new(GetPodResourcesResponse { pod_resources }))
    }

    async fn get_allocatable_resources(
        &self,
        _request: Request<AllocatableResourcesRequest>,
    ) -> Result<Response<AllocatableResourcesResponse>, Status> {
        let inventory = self.devices.0.inventory.borrow();
        let devices = inventory
            .iter()
            .flat_map(|(name, it)| entries(name, &it.healthy));
        let devices = devices.collect();
        Ok(Response::new(AllocatableResourcesResponse { devices }))
    }
}
