//! Repairs a repository from the live volume, in the steps of restic's troubleshooting guide.

use std::fs;

use pintle_host::remove;

use super::{Restic, ResticError};

/// restic keeps a copy of each pack that it salvages, on this node's disk.
const PACKS_AT_ONCE: usize = 16;

impl Restic {
    /// Drops missing and damaged data from the index, so that the next backup uploads it again. That also heals the
    /// older snapshots that share it.
    pub(crate) fn drop_damaged(&self, packs: &[String]) -> Result<(), ResticError> {
        self.run(
            &mut self.command(&["repair", "index"]),
            self.stall_timeout(),
        )?;
        let copies = self.scratch.join("salvaged");
        for packs in packs.chunks(PACKS_AT_ONCE) {
            fs::create_dir(&copies)?;
            let mut command = self.command(&["repair", "packs", "--"]);
            self.run(
                command.args(packs).current_dir(&copies),
                self.stall_timeout(),
            )?;
            remove::tree(&copies)?;
        }
        Ok(())
    }

    /// Replaces each snapshot that still lacks data by one without it, under a new ID.
    pub(crate) fn replace_incomplete(&self) -> Result<(), ResticError> {
        let mut command = self.command(&["repair", "snapshots", "--forget"]);
        self.run(&mut command, self.stall_timeout()).map(drop)
    }
}
