//! Authorization: the chain of authorizers that decides on a request.

use std::sync::Arc;

use pintle_kube_types::Status;
use pintle_macros::async_trait;
use pintle_util::sort::Order as _;

use crate::access::{Access, Decision};
use crate::auth::rbac::rule::Rule;
use crate::auth::{GROUP_MASTERS, UserInfo};

/// The permissions of a user, as far as the authorizers can list them.
#[derive(Debug, Default)]
pub struct RuleSet {
    /// The rules that apply.
    pub rules: Vec<Rule>,
    /// Whether an authorizer allows more than it lists.
    pub incomplete: bool,
    /// Errors of the evaluation, such as missing roles.
    pub errors: Vec<String>,
}

/// Several errors as one message, in Kubernetes' format.
pub fn aggregate(mut errors: Vec<String>) -> Option<String> {
    errors.order();
    errors.dedup();
    if errors.len() > 1 {
        Some(format!("[{}]", errors.join(", ")))
    } else {
        errors.pop()
    }
}

/// One link of the authorizer chain.
#[async_trait]
pub trait Authorizer: Send + Sync {
    /// Decides on a request.
    async fn authorize(&self, access: &Access<'_>) -> Decision;

    /// Lists a user's permissions in a namespace, or at the cluster scope.
    async fn add_rules(&self, _user: &UserInfo, _namespace: Option<&str>, _set: &mut RuleSet) {}
}

/// Members of `system:masters` may do everything, whatever the roles say.
pub struct Masters;

#[async_trait]
impl Authorizer for Masters {
    async fn authorize(&self, access: &Access<'_>) -> Decision {
        Decision::allow_if(access.user.in_group(GROUP_MASTERS))
    }
}

/// Authorizers in order: the first with an opinion decides. Cheap to clone.
#[derive(Clone)]
pub struct Authorizers(Arc<[Arc<dyn Authorizer>]>);

impl Authorizers {
    /// A chain of these authorizers.
    pub fn new(chain: Vec<Arc<dyn Authorizer>>) -> Self {
        Self(chain.into())
    }

    /// The first opinion, or else all the reasons.
    pub async fn decide(&self, access: &Access<'_>) -> Decision {
        let mut reasons = Vec::new();
        for authorizer in &*self.0 {
            match authorizer.authorize(access).await {
                Decision::NoOpinion(reason) if reason.is_empty() => {}
                Decision::NoOpinion(reason) => reasons.push(reason),
                decision => return decision,
            }
        }
        Decision::NoOpinion(reasons.join("\n"))
    }

    /// Whether the request is allowed.
    pub async fn allows(&self, access: &Access<'_>) -> bool {
        matches!(self.decide(access).await, Decision::Allow(_))
    }

    /// A user's permissions in a namespace, or at the cluster scope.
    pub async fn rules(&self, user: &UserInfo, namespace: Option<&str>) -> RuleSet {
        let mut set = RuleSet::default();
        for authorizer in &*self.0 {
            authorizer.add_rules(user, namespace, &mut set).await;
        }
        set
    }

    /// Fails with 403 unless the request is allowed.
    pub async fn check(&self, access: &Access<'_>) -> Result<(), Status> {
        let decision = self.decide(access).await;
        crate::audit::authorized(&decision);
        match decision {
            Decision::Allow(_) => Ok(()),
            Decision::Deny(reason) | Decision::NoOpinion(reason) => Err(access.forbidden(&reason)),
        }
    }
}
