//! The authorizers and admission plugins of the server, in order.

use std::sync::Arc;

use crate::admission::{Admission, namespace, node, pod, service_account};
use crate::auth;
use crate::auth::authorize::Authorizers;
use crate::auth::components::{Components, Masters};
use crate::config::ApiConfig;
use crate::storage::lister::Lister;

pub(super) fn authorizers(lister: &Lister) -> Authorizers {
    Authorizers::new(vec![
        Arc::new(Masters),
        Arc::new(auth::node::NodeAuthorizer(lister.clone())),
        Arc::new(Components),
        Arc::new(auth::components::PublicPaths),
    ])
}

pub(super) fn admission(config: &ApiConfig, lister: &Lister) -> Admission {
    Admission(vec![
        Box::new(namespace::NamespaceLifecycle(lister.clone())),
        Box::new(node::NodeRestriction(lister.clone())),
        Box::new(node::TaintNodesByCondition),
        Box::new(service_account::ServiceAccount(lister.clone())),
        Box::new(pod::DefaultTolerationSeconds(config.default_tolerations)),
        Box::new(pod::Priority),
    ])
}
