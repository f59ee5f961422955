//! The service data path between the agent's construction, which needs its handle, and the end of the verifier's work.

use super::{
    Channels, DataPath, DataPathError, Preload, ServiceConfig, ServiceHandle, ServiceProxy,
};

/// A [`ServiceProxy`] whose programs may still be loading. Its handle queues what it is given.
#[derive(Debug)]
pub struct LoadingProxy {
    config: ServiceConfig,
    channels: Channels,
    programs: Programs,
}

#[derive(Debug)]
enum Programs {
    Loaded(DataPath),
    Loading(Preload),
}

impl LoadingProxy {
    /// Without a preload, it loads the programs at once, and adopts the maps and links that are pinned.
    pub fn new(config: ServiceConfig, preload: Option<Preload>) -> Result<Self, DataPathError> {
        let programs = match preload {
            Some(preload) => Programs::Loading(preload),
            None => Programs::Loaded(DataPath::open(&config)?),
        };
        Ok(Self {
            channels: Channels::new(&config),
            config,
            programs,
        })
    }

    /// The feeding end.
    pub fn handle(&self) -> ServiceHandle {
        self.channels.handle.clone()
    }

    /// Whether [`finish`](Self::finish) returns at once.
    pub fn is_loaded(&self) -> bool {
        matches!(self.programs, Programs::Loaded(_))
    }

    /// Waits for the programs of the host, passes the proxy to `start`, and then waits for the programs of pods.
    pub async fn finish(self, start: impl FnOnce(ServiceProxy)) -> Result<(), DataPathError> {
        let (data_path, preload) = match self.programs {
            Programs::Loaded(data_path) => (data_path, None),
            Programs::Loading(preload) => {
                let config = self.config.clone();
                blocking(move || preload.open(&config)).await?
            }
        };
        start(ServiceProxy::of(
            data_path.clone(),
            &self.config,
            self.channels,
        ));
        match preload {
            Some(preload) => blocking(move || preload.finish(&data_path)).await,
            None => Ok(()),
        }
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, DataPathError> + Send + 'static,
) -> Result<T, DataPathError> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(DataPathError::Loader)?
}
