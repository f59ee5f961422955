//! Whether a container waits for an attached client that stops reading. Pure.

use k8s_openapi::api::core::v1::Pod;
use pintle_cri::streaming::exec::SlowClient;

/// The output of a container that runs to completion is its result, and `stdinOnce` ties a container to the client that
/// has its input, as in `kubectl run -i`. Any other client only observes a server, which must not wait for it.
pub(super) fn slow_client(pod: &Pod, name: &str, with_stdin: bool) -> SlowClient {
    let is_server = pod.spec.as_ref().and_then(|spec| {
        let of_pod = spec.restart_policy.as_deref().unwrap_or("Always");
        let regular = spec.containers.iter().map(|it| (it, of_pod));
        let init = spec.init_containers.iter().flatten();
        let mut all = regular.chain(init.map(|it| (it, "Never")));
        // An ephemeral container is never restarted.
        let (container, default) = all.find(|(it, _)| it.name == name)?;
        let restarts = container.restart_policy.as_deref().unwrap_or(default) == "Always";
        Some(restarts && !(with_stdin && container.stdin_once == Some(true)))
    });
    if is_server == Some(true) {
        SlowClient::Detach
    } else {
        SlowClient::Wait
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_observers_of_a_server_are_detached() {
        use SlowClient::{Detach, Wait};
        for (policy, name, with_stdin, expected) in [
            ("Always", "main", false, Detach),
            ("Always", "main", true, Detach),
            ("Always", "once", false, Detach),
            ("Always", "once", true, Wait),
            ("Always", "task", false, Wait),
            ("Always", "init", false, Wait),
            ("Always", "debug", true, Wait),
            ("Never", "main", false, Wait),
            ("OnFailure", "main", false, Wait),
            ("Never", "sidecar", false, Detach),
        ] {
            let pod = json!({"spec": {
                "restartPolicy": policy,
                "containers": [
                    {"name": "main", "stdin": true},
                    {"name": "once", "stdin": true, "stdinOnce": true},
                    {"name": "task", "restartPolicy": "Never"},
                ],
                "initContainers": [{"name": "init"}, {"name": "sidecar", "restartPolicy": "Always"}],
                "ephemeralContainers": [{"name": "debug"}],
            }});
            let found = slow_client(&serde_json::from_value(pod).unwrap(), name, with_stdin);
            assert_eq!(found, expected, "{policy} {name} {with_stdin}");
        }
    }
}
