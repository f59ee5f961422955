//! The Binding kind: `pods/binding` with the pod named in the body.

use k8s_openapi::api::core::v1::Binding;
use pintle_api::registry::strategy::Plain;
use pintle_api::registry::{Attributes, Context, Handler, Resource};
use pintle_api::request::options::WriteOptions;
use pintle_api::table;
use pintle_kube_types::{Object, Status};
use pintle_macros::async_trait;

use crate::kinds::core::pod::binding::Bind;

pub(crate) fn resource() -> Resource {
    Resource::of::<Binding>(Plain, &table::DEFAULT).served_by(&["create"], BindByName)
}

struct BindByName;

#[async_trait]
impl Handler for BindByName {
    async fn create(
        &self,
        context: &dyn Context,
        attributes: &Attributes,
        options: &WriteOptions,
        object: Object,
    ) -> Result<Object, Status> {
        let name = object
            .name()
            .ok_or_else(|| Status::bad_request("Name parameter required."))?;
        let pod = Attributes {
            resource: context.registry().find("", "v1", "pods")?,
            subresource: Some("binding".to_owned()),
            name: Some(name.to_owned()),
            ..attributes.clone()
        };
        Bind.create(context, &pod, options, object).await
    }
}
