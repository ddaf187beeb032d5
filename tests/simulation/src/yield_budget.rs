//! Checks how much a request does before it yields, because its thread serves the connections of many clients. Work takes no time in a
//! simulation, so it is measured in rows that are read.

use std::cell::RefCell;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use braid_host::memory_disk::rows_read;
use braid_proto::etcd::etcdserverpb::RangeRequest;
use braid_proto::id::RegionId;
use braid_proto::pb::region_request::Op;
use braid_proto::pb::{ReadRequest, RegionEpoch, RegionRequest, RegionResponse, WatchFeed, WatchOrder};
use braid_proto::range::ends_early;
use braid_proto::service::{BoxFuture, RegionService};
use braid_store::engine::quick_records_max;
use futures::StreamExt;
use futures::stream::BoxStream;

/// Rows that are looked at for each record that a quick read may look at: it may have a history.
const ROWS_PER_RECORD: usize = 20;
/// Rows that a read may look at in addition.
const ROWS_BESIDE: usize = 60;
/// The same for one that counts its keys, too: those of two buckets are counted one by one.
const ROWS_COUNTED: usize = 1_100;
/// Rows of a request that is evaluated with the others of its region.
const ROWS_EVALUATED: usize = 5_000;

thread_local! {
    static FOUND: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

/// Clears the state of an earlier simulation.
pub fn begin() {
    FOUND.take();
}

/// The requests that did too much without yielding.
pub fn found() -> Vec<String> {
    FOUND.take()
}

/// Runs one uninterrupted step of a request, which may look at `most` rows.
fn run_step<T>(most: usize, asked: &dyn Fn() -> String, work: impl FnOnce() -> T) -> T {
    let before = rows_read();
    let done = work();
    let rows = rows_read() - before;
    if rows > most as u64 {
        let text = format!("{rows} rows were looked at in one go, and {most} may be, for {}", asked());
        FOUND.with_borrow_mut(|found| found.push(text));
    }
    done
}

/// How many rows may be looked at in one go for a read.
fn for_range(range: &RangeRequest) -> usize {
    let counted = if ends_early(range) { ROWS_COUNTED } else { 0 };
    ROWS_PER_RECORD * quick_records_max() + ROWS_BESIDE + counted
}

fn for_request(request: &RegionRequest) -> usize {
    match &request.op {
        Some(Op::Read(ReadRequest { range: Some(range), .. })) => for_range(range),
        _ => ROWS_EVALUATED,
    }
}

/// Wraps a store's regions, and measures each request.
pub struct MeasuredRegions(pub Arc<dyn RegionService>);

/// A request under way.
struct MeasuredRequest {
    request: RegionRequest,
    most: usize,
    serving: BoxFuture<RegionResponse>,
}

impl MeasuredRequest {
    fn begin(
        request: RegionRequest,
        most: usize,
        begin: impl FnOnce() -> BoxFuture<RegionResponse>,
    ) -> BoxFuture<RegionResponse> {
        let serving = run_step(most, &|| format!("{request:?}"), begin);
        Box::pin(Self { request, most, serving })
    }
}

impl Future for MeasuredRequest {
    type Output = RegionResponse;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<RegionResponse> {
        let Self { request, most, serving } = &mut *self;
        run_step(*most, &|| format!("{request:?}"), || serving.as_mut().poll(context))
    }
}

impl RegionService for MeasuredRegions {
    fn call(&self, request: RegionRequest) -> BoxFuture<RegionResponse> {
        let most = for_request(&request);
        MeasuredRequest::begin(request.clone(), most, || self.0.call(request))
    }

    fn saturation(&self) -> braid_proto::pb::Saturation {
        self.0.saturation()
    }

    fn follower_read(
        &self,
        region: RegionId,
        epoch: RegionEpoch,
        range: &RangeRequest,
        timeout: Duration,
        auth_version: Option<u64>,
    ) -> Option<BoxFuture<RegionResponse>> {
        let serving = self.0.follower_read(region, epoch, range, timeout, auth_version)?;
        let read = ReadRequest { range: Some(range.clone()), ..ReadRequest::default() };
        let request = RegionRequest { region_id: region.0, op: Some(Op::Read(read)), ..RegionRequest::default() };
        Some(MeasuredRequest::begin(request, for_range(range), || serving))
    }

    fn can_be_followed(&self) -> bool {
        self.0.can_be_followed()
    }

    fn follow(&self, orders: BoxStream<'static, WatchOrder>) -> Option<BoxStream<'static, WatchFeed>> {
        let mut told = self.0.follow(orders)?;
        let next =
            move |context: &mut Context<'_>| run_step(0, &|| "watches".to_owned(), || told.poll_next_unpin(context));
        Some(Box::pin(futures::stream::poll_fn(next)))
    }
}

#[cfg(test)]
mod tests {
    use braid_rows::{DB, memory::MemoryRowDisk};
    use futures::FutureExt;

    use super::*;

    /// Looks at this many rows before it yields, and at as many afterwards.
    struct RowReader(usize);

    impl RegionService for RowReader {
        fn call(&self, _: RegionRequest) -> BoxFuture<RegionResponse> {
            let rows = self.0;
            let read_rows = move || {
                let db = DB::open_memory(&MemoryRowDisk::default(), "rows");
                let family = db.cf_handle("family").expect("there is each");
                (0..rows).for_each(|_| _ = db.get_cf(family, "key").expect("readable"));
            };
            Box::pin(async move {
                read_rows();
                tokio::task::yield_now().await;
                read_rows();
                RegionResponse::default()
            })
        }
    }

    #[tokio::test]
    async fn a_request_that_looks_at_too_much_in_one_go_is_found() {
        let range = RangeRequest { key: "a".into(), range_end: "b".into(), ..RangeRequest::default() };
        let (most, read) = (for_range(&range), ReadRequest { range: Some(range), ..ReadRequest::default() });
        let request = RegionRequest { op: Some(Op::Read(read)), ..RegionRequest::default() };
        for (rows, found) in [(most, 0), (most + 1, 2)] {
            begin();
            MeasuredRegions(Arc::new(RowReader(rows))).call(request.clone()).map(drop).await;
            assert_eq!(super::found().len(), found, "{rows} rows");
        }
    }
}
