//! Servers within a test's own process, because tests simulate the clock.

use std::convert::Infallible;
use std::io;

use braid_command::client::Client;
use futures::stream::StreamExt as _;
use hyper_util::rt::TokioIo;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::Routes;
use tonic::transport::{Endpoint, Server, Uri};
use tower::service_fn;

/// Buffer size of a connection.
const PIPE: usize = 1 << 16;

/// A cluster whose only server has these services. It ends with the runtime.
pub fn serve(services: Routes) -> Client {
    let (pipes, accepted) = mpsc::channel(1);
    let accepted = ReceiverStream::new(accepted).map(Ok::<_, Infallible>);
    tokio::spawn(Server::builder().add_routes(services).serve_with_incoming(accepted));
    let connect = service_fn(move |_: Uri| {
        let pipes = pipes.clone();
        async move {
            let (near, far) = tokio::io::duplex(PIPE);
            pipes.send(far).await.map_err(|_| io::ErrorKind::ConnectionRefused)?;
            Ok::<_, io::Error>(TokioIo::new(near))
        }
    });
    Client::through(Endpoint::from_static("http://cluster").connect_with_connector_lazy(connect))
}
