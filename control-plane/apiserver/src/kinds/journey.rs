//! `journey.pintle.io`: when each step of a workload or pod happened. `pintle journey` reads it.
//!
//! Nothing is stored. A request selects objects from the watch cache ([`subject`]), takes the control plane's steps
//! from their timelines, and asks nodes for theirs ([`nodes`], [`reachability`]). The caller needs no access to
//! nodes, and only what they say about the selected pods is passed on.

mod nodes;
mod reachability;
mod render;
mod schema;
mod subject;

use std::collections::BTreeSet;

use pintle_api::registry::strategy::Plain;
use pintle_api::registry::{Attributes, Context, Handler, Resource};
use pintle_api::request::options::ListOptions;
use pintle_api::storage::watch::Filter;
use pintle_kube_types::{Object, Status};
use pintle_macros::async_trait;
use pintle_util::sort::CollectTree as _;

use self::subject::Subject;
use super::node_pages::NodePages;

pub(crate) fn resource() -> Resource {
    Resource::of::<schema::Journey>(Plain, &render::TABLE)
        .field("root")
        .field("object.kind")
        .field("object.name")
        .served_by(&["get", "list"], Journeys::default())
}

#[derive(Default)]
struct Journeys(NodePages<nodes::Page>);

#[async_trait]
impl Handler for Journeys {
    /// `limit` is a hint in every list, and a response without a continue token is complete.
    fn check_list(&self, options: &ListOptions) -> Result<(), Status> {
        if !options.continue_token.is_empty() {
            return Err(Status::bad_request(
                "invalid continue: lists of journeys are not paged",
            ));
        }
        if !matches!(&*options.resource_version, "" | "0") {
            return Err(Status::bad_request(
                "invalid resourceVersion: journeys are served only as they are now",
            ));
        }
        Ok(())
    }

    async fn select(
        &self,
        context: &dyn Context,
        attributes: &Attributes,
        filter: &Filter,
    ) -> Result<Vec<Object>, Status> {
        let mut subjects = subject::all(context, attributes).await?;
        if let Some(root) = filter.fields.as_ref().and_then(|it| it.required("root")) {
            subject::keep_below(&mut subjects, root);
        }
        subjects.retain(|subject| subject.matches(filter));
        Ok(self.journeys(context, &subjects).await)
    }

    async fn get(&self, context: &dyn Context, attributes: &Attributes) -> Result<Object, Status> {
        let uid = attributes.name()?;
        let mut subjects = subject::all(context, attributes).await?;
        subjects.retain(|subject| subject.metadata.uid == uid);
        let found = self.journeys(context, &subjects).await.pop();
        found.ok_or_else(|| Status::not_found(&attributes.resource.group_resource(), uid))
    }
}

impl Journeys {
    async fn journeys(&self, context: &dyn Context, subjects: &[Subject]) -> Vec<Object> {
        let own = nodes::Plan::new(subjects);
        let services = reachability::Plan::new(context.storage().hub(), subjects).await;
        let requests = own
            .requests()
            .chain(services.requests())
            .cloned()
            .collect_tree();
        let config = context.config();
        let (proxy, clock) = (&*config.node_proxy, &*config.clock);
        let mut outcomes = self.0.get(proxy, clock, requests).await;
        // A pod can start faster than a page expires, and must not be Ready with unfinished phases.
        let mut again = BTreeSet::new();
        for (request, response) in own.stale(subjects, &outcomes) {
            self.0.evict(request, response);
            again.insert(request.clone());
        }
        let fresh = self.0.get(proxy, clock, again).await;
        outcomes.extend(fresh);
        let now = clock.now();
        let mut journeys = Vec::new();
        for subject in subjects {
            let node = own.progress(subject, &outcomes);
            let services = services.of(subject, &outcomes);
            journeys.extend(render::journey(subject, node, &services, now));
            tokio::task::coop::consume_budget().await;
        }
        journeys
    }
}
