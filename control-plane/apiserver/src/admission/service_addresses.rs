//! Keeps ServiceCIDRs and IPAddresses consistent with the ClusterIPs that nodes can serve.
//!
//! Nodes derive routes and reverse DNS zones from `--service-cidr` at startup, so that range is fixed.

use ipnet::IpNet;
use pintle_api::admission::display_name;
use pintle_api::admission::{Plugin, Review};
use pintle_api::storage::key;
use pintle_api::storage::lister::Lister;
use pintle_api::table::format::object_list;
use pintle_kube_types::{Object, Status};
use pintle_macros::async_trait;

/// The ServiceCIDR that shows `--service-cidr`.
pub(crate) const DEFAULT_CIDR: &str = "kubernetes";

pub(crate) struct ServiceAddresses {
    pub(crate) lister: Lister,
    pub(crate) cidrs: Vec<IpNet>,
}

#[async_trait]
impl Plugin for ServiceAddresses {
    fn handles(&self, review: &Review<'_>) -> bool {
        matches!(
            review.attributes.target(),
            ("networking.k8s.io", "servicecidrs" | "ipaddresses", None)
        )
    }

    async fn validate(
        &self,
        review: &mut Review<'_>,
        object: Option<&Object>,
    ) -> Result<(), Status> {
        let resource = &review.attributes.resource;
        let name = object.or(review.old).map_or("", display_name);
        let refusal = match (&*resource.plural, object) {
            ("servicecidrs", Some(object)) => self.unroutable(object),
            ("servicecidrs", None) if name == DEFAULT_CIDR => {
                Some("the default ServiceCIDR may not be deleted".to_owned())
            }
            ("ipaddresses", None) => self.in_use(name)?,
            _ => None,
        };
        refusal.map_or(Ok(()), |why| {
            Err(Status::forbidden(&resource.group_resource(), name, why))
        })
    }
}

impl ServiceAddresses {
    fn unroutable(&self, object: &Object) -> Option<String> {
        let outside = object_list(object, "/spec/cidrs")
            .iter()
            .filter_map(|cidr| cidr.as_str()?.parse::<IpNet>().ok())
            .find(|cidr| !self.cidrs.iter().any(|served| served.contains(cidr)))?;
        Some(format!(
            "{outside} is outside the cluster's --service-cidr {:?}, which cannot be extended",
            self.cidrs
        ))
    }

    fn in_use(&self, name: &str) -> Result<Option<String>, Status> {
        let ip = name.parse().map_err(Status::internal_error)?;
        Ok(self.lister.record(&key::service_ip(ip))?.map(|claim| {
            let service = String::from_utf8_lossy(&claim.value);
            format!("it is a ClusterIP of Service {service} and is deleted with that Service")
        }))
    }
}
