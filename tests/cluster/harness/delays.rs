//! Slow disks and slow links for real processes.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use crate::harness::clients::output;

/// A library that makes every sync of a file take 700 ms for as long as there is a file that `SLOW_SYNCS` names. With `SKIP_SYNCS`,
/// the real disk adds nothing to that.
const SLOW: &str = r#"
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>
static void hold(void) {
    const char *name = getenv("SLOW_SYNCS");
    if (name && access(name, F_OK) == 0) usleep(700000);
}
int fsync(int fd) { hold(); return getenv("SKIP_SYNCS") ? 0 : syscall(SYS_fsync, fd); }
int fdatasync(int fd) { hold(); return getenv("SKIP_SYNCS") ? 0 : syscall(SYS_fdatasync, fd); }
"#;

/// Compiles [`SLOW`] in `dir`.
pub fn slow_library(dir: &Path) -> String {
    let (source, library) = (dir.join("slow.c"), dir.join("slow.so"));
    std::fs::write(&source, SLOW).expect("a temporary folder can be written");
    let built = output(Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source]), b"");
    assert!(built.status.success(), "{}", String::from_utf8_lossy(&built.stderr));
    library.display().to_string()
}

/// A relay that delays what is sent to a server, without limiting its rate. It ends with the runtime that it was started in.
pub struct SlowLink {
    /// Where it listens.
    pub url: String,
    delay: watch::Sender<Duration>,
}

impl SlowLink {
    /// A link to the server at `url`, at first without a delay.
    pub fn to(url: &str) -> Self {
        let server = url.trim_start_matches("http://").to_owned();
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
        listener.set_nonblocking(true).expect("an open socket");
        let url = format!("http://{}", listener.local_addr().expect("it is bound"));
        let listener = TcpListener::from_std(listener).expect("a runtime");
        let (delay, current) = watch::channel(Duration::ZERO);
        tokio::spawn(async move {
            while let Ok((caller, _)) = listener.accept().await {
                tokio::spawn(relay(caller, server.clone(), current.clone()));
            }
        });
        Self { url, delay }
    }

    /// Applies to open connections, too.
    pub fn set_delay(&self, delay: Duration) {
        self.delay.send_replace(delay);
    }
}

/// One connection, until either side closes it.
async fn relay(mut caller: TcpStream, server: String, delay: watch::Receiver<Duration>) {
    let Ok(mut server) = TcpStream::connect(server).await else { return };
    _ = (caller.set_nodelay(true), server.set_nodelay(true));
    let ((mut from_caller, mut to_caller), (mut from_server, mut to_server)) = (caller.split(), server.split());
    let (queue, mut queued) = mpsc::channel::<(Instant, Vec<u8>)>(1_024);
    let receive = async {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(count @ 1..) = from_caller.read(&mut buffer).await {
            let due = Instant::now() + *delay.borrow();
            _ = queue.send((due, buffer[..count].to_vec())).await;
        }
    };
    let deliver = async {
        while let Some((due, bytes)) = queued.recv().await {
            // A timer would add a millisecond to a link without a delay.
            if due > Instant::now() {
                tokio::time::sleep_until(due).await;
            }
            if to_server.write_all(&bytes).await.is_err() {
                break;
            }
        }
    };
    tokio::select! {
        () = receive => {}
        () = deliver => {}
        _ = tokio::io::copy(&mut from_server, &mut to_caller) => {}
    }
}
