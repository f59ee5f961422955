//! Leaders that die right after their first write to a storage object or a claim, their first binding, or their first
//! write for a migration or to a scale, before they see the response.

use std::pin::Pin;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use pintle_client::transport::{Batch, Feed, Items, Make, Request, Source, Transport};
use pintle_client::{Informers, ObjectEventKind, ObjectWatch, ResourceInfo};
use pintle_kube_types::{GroupVersionResource, Object};

use super::*;

/// Replaces the cluster's controllers by a succession of such leaders. Returns how many have died.
pub(super) fn crash_at_every_write(cluster: &mut Cluster) -> Arc<AtomicUsize> {
    replace_controllers(cluster, None)
}

/// Runs before each list of a leader, so that a test can write between two reads of a controller.
pub(super) type BeforeList = Arc<dyn Fn(&Request<'_>) -> BoxFuture<'static, ()> + Send + Sync>;

/// As [`crash_at_every_write`], with an optional [`BeforeList`].
pub(super) fn replace_controllers(
    cluster: &mut Cluster,
    before_list: Option<BeforeList>,
) -> Arc<AtomicUsize> {
    cluster.controllers.cancel();
    let (election, node_life) = (cluster.election.clone(), cluster.node_life);
    succession(cluster, before_list, move |client, dead| {
        control(client, election.clone(), node_life, dead)
    })
}

/// The same for a scheduler named `mortal`.
pub(super) fn crash_schedulers(cluster: &mut Cluster) -> Arc<AtomicUsize> {
    succession(cluster, None, |client, dead| async {
        let scheduler_name = "mortal".to_owned();
        let config = SchedulerConfig {
            scheduler_name,
            ..SchedulerConfig::new(client)
        };
        pintle_scheduler::run(config, dead).await;
    })
}

fn succession<F: Future<Output = ()> + Send>(
    cluster: &mut Cluster,
    before_list: Option<BeforeList>,
    lead: impl Fn(Client, CancellationToken) -> F + Send + 'static,
) -> Arc<AtomicUsize> {
    let (client, stop) = (cluster.client.clone(), cluster.stop.clone());
    let crashes = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&crashes);
    cluster.tasks.spawn(async move {
        let informers = Informers::new(Arc::new(Watches(client.clone(), stop.clone())));
        while !stop.is_cancelled() {
            let dead = stop.child_token();
            let leader = Leader {
                client: client.clone(),
                dead: dead.clone(),
                writing: tokio::sync::Mutex::default(),
                before_list: before_list.clone(),
            };
            let client = Client::new(Arc::new(leader), informers.clone(), client.user().clone());
            lead(client, dead).await;
            count.fetch_add(1, Ordering::Relaxed);
        }
    });
    crashes
}

struct Leader {
    client: Client,
    dead: CancellationToken,
    writing: tokio::sync::Mutex<()>,
    before_list: Option<BeforeList>,
}

impl Leader {
    fn client(&self, request: &Request<'_>) -> Client {
        let client = self.client.impersonate(UserInfo::clone(request.user));
        match request.fence {
            Some(fence) => client.fenced(fence.clone()),
            None => client,
        }
    }

    async fn write<T>(
        &self,
        request: &Request<'_>,
        write: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let resource = &request.gvr.resource;
        let is_scheduling =
            resource.contains("resourceclaims") || request.subresource == Some("binding");
        if !is_scheduling
            && !resource.contains("volume")
            && request.subresource != Some("scale")
            && !["attachdetach", "migrator"]
                .iter()
                .any(|name| request.user.name.contains(name))
        {
            return write.await;
        }
        let _alone = self.writing.lock().await;
        if !self.dead.is_cancelled() {
            write.await?;
            self.dead.cancel();
        }
        Err(Status::service_unavailable("the leader has died"))
    }
}

fn json(object: &Object) -> Bytes {
    object.to_vec().into()
}

#[async_trait]
impl Transport for Leader {
    async fn get(&self, it: Request<'_>) -> Result<Bytes, Status> {
        let (client, name) = (self.client(&it), it.name.unwrap());
        Ok(json(&match it.subresource {
            Some(part) => {
                client
                    .dyn_get_subresource(&it.gvr, it.namespace, name, part)
                    .await?
            }
            None => client.dyn_get(&it.gvr, it.namespace, name).await?,
        }))
    }

    async fn get_aggregated(
        &self,
        it: Request<'_>,
        query: &[(&str, &str)],
    ) -> Option<Result<Bytes, Status>> {
        let client = self.client(&it);
        let read = client.get_aggregated(&it.gvr, it.namespace, it.name, it.subresource, query);
        Some(read.await?.map(|object| json(&object)))
    }

    fn mappings(&self, group: &str, kind: &str) -> Vec<GroupVersionResource> {
        self.client.mappings(group, kind)
    }

    async fn list(
        &self,
        it: Request<'_>,
        params: &ListParams,
    ) -> Result<(Items<Bytes>, u64), Status> {
        if let Some(before_list) = &self.before_list {
            before_list(&it).await;
        }
        let client = self.client(&it);
        let (items, revision) = client.dyn_list(&it.gvr, it.namespace, params).await?;
        Ok((Box::new(items.into_iter().map(|it| json(&it))), revision))
    }

    async fn watch(
        &self,
        it: Request<'_>,
        params: &ListParams,
    ) -> Result<Box<dyn ObjectWatch>, Status> {
        let client = self.client(&it);
        client.watch_raw(&it.gvr, it.namespace, params).await
    }

    async fn create(&self, it: Request<'_>, make: &Make<'_>) -> Result<Bytes, Status> {
        let (client, object) = (self.client(&it), make()?);
        let write = client.dyn_create(&it.gvr, it.namespace, it.name, it.subresource, object);
        Ok(json(&self.write(&it, write).await?))
    }

    async fn update(&self, it: Request<'_>, object: Object) -> Result<Bytes, Status> {
        let (client, name) = (self.client(&it), it.name.unwrap());
        let write = client.dyn_update(&it.gvr, it.namespace, name, it.subresource, object);
        Ok(json(&self.write(&it, write).await?))
    }

    async fn patch(&self, it: Request<'_>, patch: &Patch) -> Result<Bytes, Status> {
        let (client, name) = (self.client(&it), it.name.unwrap());
        let write = client.dyn_patch(&it.gvr, it.namespace, name, patch, it.subresource);
        Ok(json(&self.write(&it, write).await?))
    }

    async fn delete(&self, it: Request<'_>, params: &DeleteParams) -> Result<(), Status> {
        let (client, name) = (self.client(&it), it.name.unwrap());
        let write = client.dyn_delete(&it.gvr, it.namespace, name, params);
        self.write(&it, write).await
    }

    async fn delete_collection(
        &self,
        it: Request<'_>,
        list: &ListParams,
        params: &DeleteParams,
    ) -> Result<(), Status> {
        let client = self.client(&it);
        let write = client.dyn_delete_collection(&it.gvr, it.namespace, list, params);
        self.write(&it, write).await
    }

    fn resources(&self) -> Vec<ResourceInfo> {
        self.client.resources()
    }

    fn resource_changes(&self) -> watch::Receiver<()> {
        self.client.resource_changes()
    }

    fn now(&self) -> jiff::Timestamp {
        self.client.now()
    }
}

/// Feeds informers from watches. They outlive the leaders, and lag behind their writes.
struct Watches(Client, CancellationToken);

struct Watched {
    client: Client,
    gvr: GroupVersionResource,
    watch: Option<Box<dyn ObjectWatch>>,
}

#[async_trait]
impl Source for Watches {
    async fn read(&self, _: &GroupVersionResource, key: &str) -> Result<Option<Bytes>, Status> {
        panic!("{key} was fed whole")
    }

    fn feed(&self, gvr: &GroupVersionResource) -> Box<dyn Feed> {
        Box::new(Watched {
            client: self.0.clone(),
            gvr: gvr.clone(),
            watch: None,
        })
    }

    fn spawn(&self, task: Pin<Box<dyn Future<Output = ()> + Send>>) {
        tokio::spawn(self.1.clone().run_until_cancelled_owned(task));
    }
}

#[async_trait]
impl Feed for Watched {
    async fn next(&mut self) -> Option<Batch> {
        let relist = self.watch.is_none();
        if relist {
            let all = ListParams::default();
            self.watch = self.client.watch_raw(&self.gvr, None, &all).await.ok();
        }
        let mut changes = Vec::new();
        loop {
            let event = self.watch.as_mut()?.next().await?.ok()?;
            let is_object = !event.key.is_empty();
            if is_object {
                let object = (event.kind != ObjectEventKind::Deleted).then(|| event.object.into());
                changes.push((Arc::from(event.key), object));
            }
            if relist != is_object {
                if is_object && self.gvr.resource.contains("resourceclaims") {
                    // Longer than the next leader takes to start.
                    tokio::time::sleep(Duration::from_millis(40)).await;
                }
                return Some(Batch {
                    relist,
                    changes: Box::new(changes.into_iter()),
                    revision: event.revision,
                });
            }
        }
    }
}
