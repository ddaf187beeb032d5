//! A person who starts copies of a server's directory beside it: a fresh one, or one from the cluster's first moments. A copy must be
//! rejected before it opens any data, if the original answers. Otherwise nobody can tell it from a server that has moved.

use std::sync::atomic::Ordering;
use std::time::Duration;

use braid_judges::Random;
use tokio::time::sleep;

use super::SimClients;
use crate::computers::{self, ComputerExit};
use crate::identities::ONE_ID_TWICE;
use crate::server::name;
use crate::{addresses, files};

/// Pause between two copies.
const PAUSE: Duration = Duration::from_millis(500);

impl SimClients {
    /// Starts copies until the main clients have finished.
    pub async fn start_copies(self, seed: u64) -> ComputerExit {
        let mut random = Random::new(seed, 24_000);
        let server = self.favourite.filter(|server| *server <= self.servers).unwrap_or(1);
        let machine = self.cluster_state.machine(server);
        let current = || machine.dir.lock().dir.clone();
        let [old, copy] = ["old", "copy"].map(|name| current().with_file_name(name));
        self.wait_first_response().await;
        while *self.busy.borrow() > 0 {
            // A real copy is a new process, and looks its original up itself. Here all copies share one resolver, which would dial an
            // outdated address for as long as the look-up of an earlier copy hangs.
            let is_like_new_process = !addresses::is_looking_up(computers::CLIENTS);
            let is_open = machine.is_member_open.load(Ordering::Relaxed) && machine.dir.lock().cluster.is_some();
            if is_like_new_process && is_open {
                if !old.exists() {
                    files::duplicate(&current(), &old);
                }
                let is_old = random.below(2) == 0;
                files::duplicate(&if is_old { old.clone() } else { current() }, &copy);
                let started = machine.start_copy(&copy).await;
                let answers = self.cluster_state.gone_since(server).is_none()
                    && self.cluster_state.all_responsive(computers::elapsed());
                match started {
                    Err(error) if !error.to_string().contains("is a copy") => return Err(error.into()),
                    Err(_) if is_old && machine.has_moved.load(Ordering::Relaxed) => {
                        tracing::info!("the folder that a moved server has left behind is refused");
                    }
                    Err(_) => tracing::info!("a copy of a folder is refused"),
                    Ok(_) if answers => {
                        self.violated(ONE_ID_TWICE, format!("a copy of {} starts beside it", name(server)))
                    }
                    Ok(_) => {}
                }
            }
            sleep(PAUSE).await;
        }
        Ok(())
    }
}
