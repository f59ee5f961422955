//! `RuntimeService`: unpacks each request for the module that handles it.

use std::sync::Arc;

use futures_util::stream::{self, BoxStream, StreamExt};
use prost::Message;
use tonic::{Request, Response, Status};

use crate::error::Error;
use crate::server::{Core, Server};
use crate::v1::runtime_service_server::RuntimeService;
use crate::{info, status, v1};

type Reply<T> = Result<Response<T>, Status>;
type Stream<T> = BoxStream<'static, Result<T, Status>>;

/// A message of a streaming list is closed once it has this many bytes.
const BATCH_BYTES: usize = 1 << 20;

fn batches<T: Message>(items: Vec<T>) -> Vec<Vec<T>> {
    let mut batches: Vec<Vec<T>> = Vec::new();
    let mut bytes = 0;
    for item in items {
        let length = item.encoded_len();
        if let Some(batch) = batches.last_mut().filter(|_| bytes < BATCH_BYTES) {
            batch.push(item);
            bytes += length;
        } else {
            batches.push(vec![item]);
            bytes = length;
        }
    }
    batches
}

fn streamed<T, R>(items: Vec<T>, message: fn(Vec<T>) -> R) -> Response<Stream<R>>
where
    T: Message + 'static,
    R: Send + 'static,
{
    Response::new(stream::iter(batches(items)).map(message).map(Ok).boxed())
}

fn unsupported<T>(what: &str) -> Reply<T> {
    Err(Status::unimplemented(format!("{what} not supported")))
}

impl Server {
    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Core) -> T + Send + 'static,
    ) -> Result<T, Error> {
        let core = Arc::clone(&self.0);
        Ok(tokio::task::spawn_blocking(move || work(&core)).await?)
    }
}

#[tonic::async_trait]
#[pintle_macros::without_bounds]
impl RuntimeService for Server {
    type StreamPodSandboxesStream = Stream<v1::StreamPodSandboxesResponse>;
    type StreamContainersStream = Stream<v1::StreamContainersResponse>;
    type StreamContainerStatsStream = Stream<v1::StreamContainerStatsResponse>;
    type StreamPodSandboxStatsStream = Stream<v1::StreamPodSandboxStatsResponse>;
    type StreamPodSandboxMetricsStream = Stream<v1::StreamPodSandboxMetricsResponse>;
    type GetContainerEventsStream = Stream<v1::ContainerEventResponse>;

    async fn version(&self, _: Request<v1::VersionRequest>) -> Reply<v1::VersionResponse> {
        Ok(Response::new(self.0.version()))
    }

    async fn status(&self, request: Request<v1::StatusRequest>) -> Reply<v1::StatusResponse> {
        Ok(Response::new(self.0.status(request.get_ref().verbose)))
    }

    async fn runtime_config(
        &self,
        _: Request<v1::RuntimeConfigRequest>,
    ) -> Reply<v1::RuntimeConfigResponse> {
        let cgroup_driver = v1::CgroupDriver::Cgroupfs.into();
        let linux = Some(v1::LinuxRuntimeConfiguration { cgroup_driver });
        Ok(Response::new(v1::RuntimeConfigResponse { linux }))
    }

    async fn update_runtime_config(
        &self,
        request: Request<v1::UpdateRuntimeConfigRequest>,
    ) -> Reply<v1::UpdateRuntimeConfigResponse> {
        self.0.update_config(request.into_inner().runtime_config)?;
        Ok(Response::new(v1::UpdateRuntimeConfigResponse {}))
    }

    async fn run_pod_sandbox(
        &self,
        request: Request<v1::RunPodSandboxRequest>,
    ) -> Reply<v1::RunPodSandboxResponse> {
        let request = request.into_inner();
        let change = |core: Arc<Core>| async move { core.run_sandbox(request).await };
        let pod_sandbox_id = self.change(change).await?;
        Ok(Response::new(v1::RunPodSandboxResponse { pod_sandbox_id }))
    }

    async fn stop_pod_sandbox(
        &self,
        request: Request<v1::StopPodSandboxRequest>,
    ) -> Reply<v1::StopPodSandboxResponse> {
        let id = request.into_inner().pod_sandbox_id;
        let change = |core: Arc<Core>| async move { core.stop_sandbox(&id, false).await };
        self.change(change).await?;
        Ok(Response::new(v1::StopPodSandboxResponse {}))
    }

    async fn remove_pod_sandbox(
        &self,
        request: Request<v1::RemovePodSandboxRequest>,
    ) -> Reply<v1::RemovePodSandboxResponse> {
        let id = request.into_inner().pod_sandbox_id;
        let change = |core: Arc<Core>| async move { core.stop_sandbox(&id, true).await };
        self.change(change).await?;
        Ok(Response::new(v1::RemovePodSandboxResponse {}))
    }

    async fn update_pod_sandbox_resources(
        &self,
        request: Request<v1::UpdatePodSandboxResourcesRequest>,
    ) -> Reply<v1::UpdatePodSandboxResourcesResponse> {
        let request = request.into_inner();
        let change = |core: Arc<Core>| async move { core.update_sandbox(request).await };
        self.change(change).await?;
        Ok(Response::new(v1::UpdatePodSandboxResourcesResponse {}))
    }

    async fn pod_sandbox_status(
        &self,
        request: Request<v1::PodSandboxStatusRequest>,
    ) -> Reply<v1::PodSandboxStatusResponse> {
        let request = request.into_inner();
        let timestamp = status::now();
        let sandbox = self.0.find_sandbox(&request.pod_sandbox_id)?;
        Ok(Response::new(v1::PodSandboxStatusResponse {
            status: Some(self.0.sandbox_status(&sandbox)),
            info: info::sandbox(request.verbose, &sandbox),
            containers_statuses: self.0.container_statuses(&sandbox),
            timestamp,
        }))
    }

    async fn list_pod_sandbox(
        &self,
        request: Request<v1::ListPodSandboxRequest>,
    ) -> Reply<v1::ListPodSandboxResponse> {
        let items = self.0.list_sandboxes(request.into_inner().filter);
        Ok(Response::new(v1::ListPodSandboxResponse { items }))
    }

    async fn stream_pod_sandboxes(
        &self,
        request: Request<v1::StreamPodSandboxesRequest>,
    ) -> Reply<Self::StreamPodSandboxesStream> {
        let items = self.0.list_sandboxes(request.into_inner().filter);
        Ok(streamed(items, |pod_sandboxes| {
            v1::StreamPodSandboxesResponse { pod_sandboxes }
        }))
    }

    async fn create_container(
        &self,
        request: Request<v1::CreateContainerRequest>,
    ) -> Reply<v1::CreateContainerResponse> {
        let request = request.into_inner();
        let change = |core: Arc<Core>| async move { core.create_container(request).await };
        let container_id = self.change(change).await?;
        Ok(Response::new(v1::CreateContainerResponse { container_id }))
    }

    async fn start_container(
        &self,
        request: Request<v1::StartContainerRequest>,
    ) -> Reply<v1::StartContainerResponse> {
        let id = request.into_inner().container_id;
        let change = |core: Arc<Core>| async move { core.start_container(&id).await };
        self.change(change).await?;
        Ok(Response::new(v1::StartContainerResponse {}))
    }

    async fn stop_container(
        &self,
        request: Request<v1::StopContainerRequest>,
    ) -> Reply<v1::StopContainerResponse> {
        let request = request.into_inner();
        self.0
            .stop_container(&request.container_id, request.timeout)
            .await?;
        Ok(Response::new(v1::StopContainerResponse {}))
    }

    async fn remove_container(
        &self,
        request: Request<v1::RemoveContainerRequest>,
    ) -> Reply<v1::RemoveContainerResponse> {
        let id = request.into_inner().container_id;
        let change = |core: Arc<Core>| async move { core.remove_container(&id).await };
        self.change(change).await?;
        Ok(Response::new(v1::RemoveContainerResponse {}))
    }

    async fn update_container_resources(
        &self,
        request: Request<v1::UpdateContainerResourcesRequest>,
    ) -> Reply<v1::UpdateContainerResourcesResponse> {
        let request = request.into_inner();
        let change = |core: Arc<Core>| async move { core.update_container(request).await };
        self.change(change).await?;
        Ok(Response::new(v1::UpdateContainerResourcesResponse {}))
    }

    async fn container_status(
        &self,
        request: Request<v1::ContainerStatusRequest>,
    ) -> Reply<v1::ContainerStatusResponse> {
        let request = request.into_inner();
        let (sandbox_id, container) = self.0.find_container(&request.container_id)?;
        let sandbox = self.0.find_sandbox(&sandbox_id)?;
        let pod = self.0.pod_info(&sandbox.spec);
        let privileged = pod.privileged.get(&container.name).copied();
        Ok(Response::new(v1::ContainerStatusResponse {
            status: Some(self.0.container_status(&sandbox.spec, &container)),
            info: info::container(request.verbose, &sandbox_id, &container, privileged),
        }))
    }

    async fn list_containers(
        &self,
        request: Request<v1::ListContainersRequest>,
    ) -> Reply<v1::ListContainersResponse> {
        let containers = self.0.list_containers(request.into_inner().filter);
        Ok(Response::new(v1::ListContainersResponse { containers }))
    }

    async fn stream_containers(
        &self,
        request: Request<v1::StreamContainersRequest>,
    ) -> Reply<Self::StreamContainersStream> {
        let items = self.0.list_containers(request.into_inner().filter);
        Ok(streamed(items, |containers| v1::StreamContainersResponse {
            containers,
        }))
    }

    async fn reopen_container_log(
        &self,
        request: Request<v1::ReopenContainerLogRequest>,
    ) -> Reply<v1::ReopenContainerLogResponse> {
        let (sandbox_id, id) = self.0.find_running(&request.get_ref().container_id)?;
        let reopened = self.0.runtime.reopen_log(&sandbox_id, &id).await;
        reopened.map_err(Error::from)?;
        Ok(Response::new(v1::ReopenContainerLogResponse {}))
    }

    async fn exec_sync(
        &self,
        request: Request<v1::ExecSyncRequest>,
    ) -> Reply<v1::ExecSyncResponse> {
        Ok(Response::new(self.0.exec_sync(request.into_inner()).await?))
    }

    async fn exec(&self, request: Request<v1::ExecRequest>) -> Reply<v1::ExecResponse> {
        let mut request = request.into_inner();
        let (sandbox_id, id) = self.0.find_running(&request.container_id)?;
        request.container_id = id;
        let url = self.0.streaming.exec(&sandbox_id, request)?;
        Ok(Response::new(v1::ExecResponse { url }))
    }

    async fn attach(&self, request: Request<v1::AttachRequest>) -> Reply<v1::AttachResponse> {
        let mut request = request.into_inner();
        let (sandbox_id, id) = self.0.find_running(&request.container_id)?;
        request.container_id = id;
        let url = self.0.streaming.attach(&sandbox_id, request)?;
        Ok(Response::new(v1::AttachResponse { url }))
    }

    async fn port_forward(
        &self,
        request: Request<v1::PortForwardRequest>,
    ) -> Reply<v1::PortForwardResponse> {
        let mut request = request.into_inner();
        let sandbox = self.0.find_sandbox(&request.pod_sandbox_id)?;
        if !sandbox.alive {
            return Err(Error::NotReady(sandbox.spec.id).into());
        }
        request.pod_sandbox_id = sandbox.spec.id;
        let url = self.0.streaming.port_forward(request)?;
        Ok(Response::new(v1::PortForwardResponse { url }))
    }

    async fn container_stats(
        &self,
        request: Request<v1::ContainerStatsRequest>,
    ) -> Reply<v1::ContainerStatsResponse> {
        let id = request.into_inner().container_id;
        let stats = self
            .blocking(move |core| core.container_stats(&id))
            .await??;
        Ok(Response::new(v1::ContainerStatsResponse {
            stats: Some(stats),
        }))
    }

    async fn list_container_stats(
        &self,
        request: Request<v1::ListContainerStatsRequest>,
    ) -> Reply<v1::ListContainerStatsResponse> {
        let filter = request.into_inner().filter;
        let stats = self
            .blocking(|core| core.list_container_stats(filter))
            .await?;
        Ok(Response::new(v1::ListContainerStatsResponse { stats }))
    }

    async fn stream_container_stats(
        &self,
        request: Request<v1::StreamContainerStatsRequest>,
    ) -> Reply<Self::StreamContainerStatsStream> {
        let filter = request.into_inner().filter;
        let stats = self
            .blocking(|core| core.list_container_stats(filter))
            .await?;
        Ok(streamed(stats, |container_stats| {
            v1::StreamContainerStatsResponse { container_stats }
        }))
    }

    async fn pod_sandbox_stats(
        &self,
        request: Request<v1::PodSandboxStatsRequest>,
    ) -> Reply<v1::PodSandboxStatsResponse> {
        let id = request.into_inner().pod_sandbox_id;
        let stats = self.blocking(move |core| core.sandbox_stats(&id)).await??;
        Ok(Response::new(v1::PodSandboxStatsResponse {
            stats: Some(stats),
        }))
    }

    async fn list_pod_sandbox_stats(
        &self,
        request: Request<v1::ListPodSandboxStatsRequest>,
    ) -> Reply<v1::ListPodSandboxStatsResponse> {
        let filter = request.into_inner().filter;
        let stats = self
            .blocking(|core| core.list_sandbox_stats(filter))
            .await?;
        Ok(Response::new(v1::ListPodSandboxStatsResponse { stats }))
    }

    async fn stream_pod_sandbox_stats(
        &self,
        request: Request<v1::StreamPodSandboxStatsRequest>,
    ) -> Reply<Self::StreamPodSandboxStatsStream> {
        let filter = request.into_inner().filter;
        let stats = self
            .blocking(|core| core.list_sandbox_stats(filter))
            .await?;
        Ok(streamed(stats, |pod_sandbox_stats| {
            v1::StreamPodSandboxStatsResponse { pod_sandbox_stats }
        }))
    }

    async fn get_container_events(
        &self,
        _: Request<v1::GetEventsRequest>,
    ) -> Reply<Self::GetContainerEventsStream> {
        Ok(Response::new(Arc::clone(&self.0).subscribe()))
    }

    async fn checkpoint_container(
        &self,
        _: Request<v1::CheckpointContainerRequest>,
    ) -> Reply<v1::CheckpointContainerResponse> {
        unsupported("checkpoints are")
    }

    async fn list_metric_descriptors(
        &self,
        _: Request<v1::ListMetricDescriptorsRequest>,
    ) -> Reply<v1::ListMetricDescriptorsResponse> {
        unsupported("CRI metrics are")
    }

    async fn list_pod_sandbox_metrics(
        &self,
        _: Request<v1::ListPodSandboxMetricsRequest>,
    ) -> Reply<v1::ListPodSandboxMetricsResponse> {
        unsupported("CRI metrics are")
    }

    async fn stream_pod_sandbox_metrics(
        &self,
        _: Request<v1::StreamPodSandboxMetricsRequest>,
    ) -> Reply<Self::StreamPodSandboxMetricsStream> {
        unsupported("CRI metrics are")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_streamed_list_has_every_item_once_and_no_empty_message() {
        assert!(batches(Vec::<v1::Container>::new()).is_empty());
        let container = |index: usize| v1::Container {
            id: index.to_string(),
            image_ref: "x".repeat(BATCH_BYTES / 2),
            ..v1::Container::default()
        };
        let items: Vec<_> = (0..5).map(container).collect();
        let batches = batches(items.clone());
        assert_eq!(batches.iter().map(Vec::len).collect::<Vec<_>>(), [2, 2, 1]);
        assert_eq!(batches.concat(), items);
    }
}
