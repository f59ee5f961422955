//! Ephemeral containers that join the PID namespace of another container.

use k8s_openapi::jiff::Timestamp;

use super::Machine;

impl Machine {
    /// The `targetContainerName` of an ephemeral container.
    fn target_name(&self, name: &str) -> Option<&str> {
        let mut list = self.spec()?.ephemeral_containers.iter().flatten();
        let target = &list.find(|it| it.name == name)?.target_container_name;
        target.as_deref().filter(|target| !target.is_empty())
    }

    /// The id of the run that a container targets, if it has a target. Fails while the target does not run.
    pub fn target_run(&self, name: &str) -> Result<Option<String>, String> {
        let Some(target) = self.target_name(name) else {
            return Ok(None);
        };
        let running = (self.position(target)).and_then(|it| self.facts.containers[it].running());
        let missing = || format!("unable to find target container {target}");
        running.map(|it| Some(it.id.clone())).ok_or_else(missing)
    }

    /// Retries at once the containers that wait for `target`, which may not run for long.
    pub(super) fn retry_targeting(&mut self, target: &str, now: Timestamp) {
        for index in 0..self.facts.containers.len() {
            if self.target_name(&self.facts.containers[index].name) == Some(target)
                && let Some(failure) = &mut self.facts.containers[index].failure
            {
                failure.retry_at = now;
            }
        }
    }
}
