//! The I/O of `pintle upgrade`: the local server, which restarts meanwhile, and the terminal.

use std::io::Write;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressFinish};
use pintle_control_plane::backup::{LATE_UPGRADE_SNAPSHOT, UPGRADE_SNAPSHOT};
use pintle_proto::admin::upgrades_client::UpgradesClient;
use pintle_proto::admin::{
    CallNodeRequest, LockRequest, SurveyRequest, SurveyResponse, UpgradeState,
};
use pintle_upgrade::roll::Cluster;
use pintle_upgrade::staged::protocol::{Report, Request};
use pintle_upgrade::{Error, HostError, Result};
use pintle_util::terminal;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use crate::flags::Instance;
use crate::{admin, snapshot};

const RENEW_INTERVAL: Duration = Duration::from_secs(10);
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// For requests that copy a binary within a machine.
const WRITE_TIMEOUT: Duration = Duration::from_mins(30);

/// How long a machine may take to respond.
fn call_limit(request: &Request, timeout: Duration) -> Duration {
    match request {
        // The server and the node end a copy that makes no progress.
        Request::Stage { .. } => Duration::MAX,
        Request::CheckInstall | Request::Install => WRITE_TIMEOUT,
        // Its first response includes the hash of its binary.
        _ => READ_TIMEOUT.max(timeout / 2),
    }
}

pub(super) struct Link<'a> {
    instance: &'a Instance,
    saves_snapshot: bool,
    /// `--timeout`.
    timeout: Duration,
    spinner: ProgressBar,
}

impl<'a> Link<'a> {
    pub(super) fn new(instance: &'a Instance, saves_snapshot: bool, timeout: Duration) -> Self {
        Self {
            instance,
            saves_snapshot,
            timeout,
            spinner: ProgressBar::new_spinner().with_finish(ProgressFinish::AndClear),
        }
    }

    /// Each request has its own connection, since an open one would delay the server's restart.
    async fn request<T>(
        &self,
        limit: Duration,
        send: impl AsyncFnOnce(UpgradesClient<Channel>) -> Result<Response<T>, Status>,
    ) -> Result<T> {
        let response = pintle_progress::timeout(limit, async {
            match admin::channel(&self.instance.run_dir).await {
                Ok(Some(channel)) => send(UpgradesClient::new(channel)).await,
                _ => Err(Status::unavailable("this server is not running")),
            }
        });
        let response = Box::pin(response).await;
        let response = response.unwrap_or_else(|_| Err(Status::unavailable("timed out")));
        response.map(Response::into_inner).map_err(|status| {
            let message = terminal::line(status.message()).into_owned();
            match status.code() {
                Code::FailedPrecondition | Code::Aborted | Code::DataLoss => {
                    Error::Refused(message)
                }
                _ => Error::Transient(message),
            }
        })
    }

    /// Returns only if another server has taken the lock.
    pub(super) async fn keep_lock(&self) -> Error {
        loop {
            tokio::time::sleep(RENEW_INTERVAL).await;
            match self.lock(None).await {
                Err(error) if !error.is_transient() => return error,
                _ => {}
            }
        }
    }

    pub(super) async fn unlock(&self) {
        let request = LockRequest {
            state: None,
            release: true,
        };
        let send = async |mut it: UpgradesClient<_>| it.lock(request).await;
        let _expires = self.request(crate::node::ANSWER, send).await;
    }
}

#[tonic::async_trait(?Send)]
impl Cluster for Link<'_> {
    async fn survey(&self) -> Result<SurveyResponse> {
        self.request(READ_TIMEOUT, async |mut it| {
            it.survey(SurveyRequest {}).await
        })
        .await
    }

    async fn lock(&self, state: Option<UpgradeState>) -> Result<()> {
        let request = LockRequest {
            state,
            release: false,
        };
        self.request(READ_TIMEOUT, async |mut it| it.lock(request).await)
            .await?;
        Ok(())
    }

    async fn call(&self, node: &str, request: &Request, file: &str) -> Result<Report> {
        let limit = call_limit(request, self.timeout);
        let call = CallNodeRequest {
            node: node.to_owned(),
            request: serde_json::to_vec(request)?.into(),
            file: file.to_owned(),
        };
        let response = self.request(limit, async |mut it| it.call_node(call).await);
        Ok(serde_json::from_slice(&response.await?.response)?)
    }

    async fn snapshot(&self, is_late: bool) -> Result<(), HostError> {
        if !self.saves_snapshot {
            return Ok(());
        }
        let name = if is_late {
            LATE_UPGRADE_SNAPSHOT
        } else {
            UPGRADE_SNAPSHOT
        };
        Ok(Box::pin(snapshot::save_for_upgrade(self.instance, name)).await?)
    }

    fn say(&self, line: &str) {
        self.spinner.finish_and_clear();
        // A closed pipe must neither stop the upgrade nor pass for its success.
        let _closed = writeln!(std::io::stdout(), "{}", terminal::line(line));
    }

    fn progress(&self, line: &str) {
        self.spinner.reset();
        self.spinner.set_message(terminal::line(line).into_owned());
        self.spinner.enable_steady_tick(Duration::from_millis(120));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_longer_timeout_also_gives_a_slow_machine_time_to_report() {
        let limit = |seconds| call_limit(&Request::Report, Duration::from_secs(seconds)).as_secs();
        assert_eq!([10, 60, 300].map(limit), [30, 30, 150]);
    }
}
