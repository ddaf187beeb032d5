//! Numbering over gRPC: the requests of a stream are answered in order.

use std::sync::Arc;

use braid_proto::pb::sequencer_server::Sequencer;
use braid_proto::pb::{NumberRequest, NumberResponse};
use braid_proto::service::InProcessSequencer;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt, TryStreamExt};
use tonic::{Request, Response, Status, Streaming};

use crate::sequencer::local::LocalSequencer;

pub struct SequencerService {
    sequencer: Arc<LocalSequencer>,
}

impl SequencerService {
    pub fn new(sequencer: Arc<LocalSequencer>) -> Self {
        Self { sequencer }
    }
}

#[tonic::async_trait]
impl Sequencer for SequencerService {
    type NumberStream = BoxStream<'static, Result<NumberResponse, Status>>;

    async fn number(&self, request: Request<Streaming<NumberRequest>>) -> Result<Response<Self::NumberStream>, Status> {
        let sequencer = Arc::clone(&self.sequencer);
        let answers = request.into_inner().and_then(move |request| sequencer.assign_revisions(&request).map(Ok));
        Ok(Response::new(answers.boxed()))
    }
}
