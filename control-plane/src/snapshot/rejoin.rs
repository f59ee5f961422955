//! Replaces a former member's `control-plane/` with that of a new one, in one rename. The node's data is untouched.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use pintle_proto::node::JoinServerResponse;

use super::SnapshotError;
use super::place::Place;
use crate::joined::Joined;

/// The locked data directory of a stopped server.
pub struct Rejoin(Place);

impl Rejoin {
    /// Fails if the server is running.
    pub fn begin(data_dir: &Path) -> Result<Self, SnapshotError> {
        let place = Place::take(data_dir)?;
        if place.is_running()? {
            return Err(SnapshotError::Running(data_dir.to_owned()));
        }
        Ok(Self(place))
    }

    /// Installs the new membership, and returns where the previous state is kept, if there was one.
    pub fn finish(
        self,
        joined: &Joined,
        response: &JoinServerResponse,
        now: SystemTime,
    ) -> Result<Option<PathBuf>, SnapshotError> {
        let place = self.0;
        let written = joined.write_with_keys(response, &place.begin(now)?);
        place.undo_unless(written.map_err(SnapshotError::Joined))?;
        if place.state().exists() {
            place.replace(now).map(Some)
        } else {
            place.finish().map(|()| None)
        }
    }
}
