//! AppArmor: the profile that a container asks for, and this instance's `RuntimeDefault` profile.

mod unconfined;

use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::{fs, io};

use futures_util::future::BoxFuture;
use k8s_openapi::api::core::v1::{AppArmorProfile, Container, Pod};
use pintle_kube_types::access::prelude::*;
use pintle_runtime::ProfileLoader;
use pintle_util::error::chain;
use tokio::io::AsyncWriteExt;
use tokio::sync::Mutex;

pub(crate) use self::unconfined::check;

const SECURITYFS: &str = "/sys/kernel/security/apparmor";
const PARSERS: [&str; 2] = ["/sbin/apparmor_parser", "/usr/sbin/apparmor_parser"];
/// With a container's name: the annotation that preceded the field.
const ANNOTATION: &str = "container.apparmor.security.beta.kubernetes.io/";
const TEMPLATE: &str = include_str!("default.apparmor");
/// Without this feature set, AppArmor 3 and later omit network rules on a mainline kernel.
const ABI: &str = "/etc/apparmor.d/abi/3.0";

/// Why a profile cannot be enforced.
#[derive(Debug, thiserror::Error)]
pub enum AppArmorError {
    /// The kernel does not run AppArmor.
    #[error("AppArmor is not enabled on the host")]
    Disabled,
    /// The field or annotation is malformed.
    #[error("invalid AppArmor profile name: {0:?}")]
    Invalid(String),
    /// The kernel has no profile of this name.
    #[error("AppArmor profile {0:?} is not loaded")]
    NotLoaded(String),
    /// The program that compiles profiles is not installed.
    #[error("failed to load the default AppArmor profile: apparmor_parser is not installed")]
    NoParser,
    /// It failed.
    #[error("failed to load the default AppArmor profile")]
    Load(#[from] io::Error),
}

/// What a container asks for.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Profile<'a> {
    Unconfined,
    RuntimeDefault,
    Localhost(&'a str),
}

/// The container's field, or else its annotation, or else the pod's field.
pub(super) fn requested<'a>(
    pod: &'a Pod,
    container: &'a Container,
) -> Result<Option<Profile<'a>>, AppArmorError> {
    let localhost = |name: &'a str| match name.trim() {
        "" => Err(AppArmorError::Invalid(name.to_owned())),
        _ => Ok(Profile::Localhost(name)),
    };
    let field = |profile: &'a AppArmorProfile| match profile.type_.as_str() {
        "Unconfined" => Ok(Profile::Unconfined),
        "RuntimeDefault" => Ok(Profile::RuntimeDefault),
        "Localhost" => localhost(profile.localhost_profile.as_deref().unwrap_or_default()),
        other => Err(AppArmorError::Invalid(other.to_owned())),
    };
    let annotation = |value: &'a str| match (value, value.strip_prefix("localhost/")) {
        (_, Some(name)) => localhost(name),
        ("unconfined", _) => Ok(Profile::Unconfined),
        ("runtime/default", _) => Ok(Profile::RuntimeDefault),
        _ => Err(AppArmorError::Invalid(value.to_owned())),
    };
    let own = container.security_context.as_ref();
    let own = own.and_then(|security| security.app_armor_profile.as_ref());
    let annotations = pod.metadata.annotations.as_ref();
    let annotated = annotations.and_then(|all| all.get(&format!("{ANNOTATION}{}", container.name)));
    let annotated = annotated.map(String::as_str).filter(|it| !it.is_empty());
    let shared = pod.spec.as_ref().and_then(|spec| {
        let security = spec.security_context.as_ref()?;
        security.app_armor_profile.as_ref()
    });
    own.map(field)
        .or_else(|| annotated.map(annotation))
        .or_else(|| shared.map(field))
        .transpose()
}

pub(super) fn admit(pod: &Pod, is_enabled: bool) -> Result<(), AppArmorError> {
    for container in pod.all_containers() {
        let profile = requested(pod, container)?;
        if !is_enabled && profile.is_some_and(|it| it != Profile::Unconfined) {
            return Err(AppArmorError::Disabled);
        }
    }
    Ok(())
}

/// AppArmor on a host that has it enabled.
#[derive(Debug)]
pub(super) struct AppArmor {
    name: String,
    /// This agent has loaded the profile. One that an earlier version loaded is replaced.
    is_current: Mutex<bool>,
}

fn parser() -> Option<&'static str> {
    PARSERS.into_iter().find(|path| Path::new(path).exists())
}

fn is_enabled() -> bool {
    let enabled = fs::read_to_string("/sys/module/apparmor/parameters/enabled");
    enabled.is_ok_and(|it| it.starts_with('Y')) && Path::new(SECURITYFS).exists()
}

fn profile_name(instance_id: &str) -> String {
    format!("pintle-{instance_id}")
}

pub(super) fn is_loaded(name: &str) -> bool {
    let profiles = fs::read_to_string(format!("{SECURITYFS}/profiles")).unwrap_or_default();
    let mut names = profiles.lines().filter_map(|line| line.rsplit_once(" ("));
    names.any(|(loaded, _mode)| loaded == name)
}

impl AppArmor {
    pub(super) fn detect(instance_id: &str) -> Option<Self> {
        is_enabled().then(|| Self {
            name: profile_name(instance_id),
            is_current: Mutex::new(false),
        })
    }

    /// Loads the default profile unless it is loaded, and returns its name.
    pub(super) async fn load(&self) -> Result<String, AppArmorError> {
        let mut is_current = self.is_current.lock().await;
        if !(*is_current && is_loaded(&self.name)) {
            let mut parser = tokio::process::Command::new(parser().ok_or(AppArmorError::NoParser)?)
                .args(["--replace", "--skip-cache"])
                .stdin(Stdio::piped())
                .stdout(Stdio::null())
                .stderr(Stdio::piped())
                .kill_on_drop(true)
                .spawn()?;
            if let Some(mut input) = parser.stdin.take() {
                let abi = Path::new(ABI).exists().then(|| format!("abi \"{ABI}\",\n"));
                let text = abi.unwrap_or_default() + &TEMPLATE.replace("NAME", &self.name);
                input.write_all(text.as_bytes()).await?;
            }
            let output = parser.wait_with_output().await?;
            if !output.status.success() {
                let message = String::from_utf8_lossy(&output.stderr);
                return Err(io::Error::other(message.trim()).into());
            }
            *is_current = true;
        }
        Ok(self.name.clone())
    }
}

impl ProfileLoader for AppArmor {
    fn reload(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Err(error) = self.load().await {
                tracing::warn!("{}", chain(&error));
            }
        })
    }
}

/// Lets the runtime reload an instance's default profile; `None` on a host without AppArmor.
pub(crate) fn loader(instance_id: &str) -> Option<Arc<dyn ProfileLoader>> {
    Some(Arc::new(AppArmor::detect(instance_id)?))
}

/// Removes an instance's default profile from the kernel, if it is loaded.
pub fn unload(instance_id: &str) {
    let name = profile_name(instance_id);
    if is_loaded(&name)
        && let Err(error) = fs::write(format!("{SECURITYFS}/.remove"), &name)
    {
        tracing::warn!(name, %error, "failed to unload the AppArmor profile");
    }
}

#[cfg(test)]
mod tests {
    use pintle_kube_codec::Codec;
    use serde_json::json;

    use super::*;

    #[test]
    fn the_container_precedes_the_annotation_and_that_the_pod() {
        let pod = |annotation: &str| {
            let key = |name: &str| format!("{ANNOTATION}{name}");
            let pod = json!({
                "metadata": {"annotations": {key("a"): annotation, key("b"): annotation}},
                "spec": {
                    "securityContext": {"appArmorProfile": {"type": "RuntimeDefault"}},
                    "containers": [
                        {"name": "a", "securityContext": {"appArmorProfile": {"type": "Unconfined"}}},
                        {"name": "b"},
                        {"name": "c"},
                    ],
                },
            });
            Pod::from_json_value(&pod).unwrap()
        };
        let valid = pod("localhost/web");
        let containers = valid.spec.iter().flat_map(|spec| &spec.containers);
        let found: Vec<_> = containers
            .map(|container| requested(&valid, container).unwrap().unwrap())
            .collect();
        let web = Profile::Localhost("web");
        assert_eq!(found, [Profile::Unconfined, web, Profile::RuntimeDefault]);
        assert!(admit(&valid, true).is_ok());
        assert!(matches!(admit(&valid, false), Err(AppArmorError::Disabled)));
        for invalid in ["localhost/ ", "web"] {
            let result = admit(&pod(invalid), true);
            assert!(matches!(result, Err(AppArmorError::Invalid(_))));
        }
    }
}
