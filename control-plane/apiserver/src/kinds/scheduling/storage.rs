//! PodGroups and Workloads are stored in `v1alpha2`, which is not served. So the stored ones need no migration, and
//! 0.6.0 reads all of them after a rollback.

use pintle_api::registry::Resource;
use pintle_api::storage::convert::Conversion;
use pintle_kube_types::scheduling::versions::{V1ALPHA2, to_v1alpha2, to_v1beta1};
use pintle_kube_types::{Object, Status};
use pintle_macros::async_trait;

/// Makes a resource of `v1beta1` convert what it reads from the store and writes to it.
pub(super) fn converting(resource: Resource) -> Resource {
    resource.stored_in(V1ALPHA2.to_owned(), Versions)
}

#[derive(Debug)]
struct Versions;

#[async_trait]
impl Conversion for Versions {
    async fn convert(&self, objects: &mut [Object], api_version: &str) -> Result<(), Status> {
        let convert: fn(&mut Object) = match api_version {
            V1ALPHA2 => to_v1alpha2,
            _ => to_v1beta1,
        };
        objects.iter_mut().for_each(convert);
        Ok(())
    }
}
