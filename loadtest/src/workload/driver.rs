//! One type for the drivers of all workloads, so that the runner only runs one type, and operations need no boxing.

use super::{OpKind, WorkerClient, Workload, WorkloadDriver, WorkloadError};
use super::{create, get, hot_directory, kubernetes, lease_churn, lease_keepalive, put, range, txn};
use crate::clock::RunClock;
use crate::histogram::Latencies;
use crate::keys::KeyPicker;

/// Declares the enum, and forwards every call to the driver inside.
macro_rules! any_driver {
    ($($name:ident: $driver:ty,)*) => {
        /// A driver of any workload.
        pub enum AnyDriver {
            $(
                #[doc = concat!("See `", stringify!($driver), "`.")]
                $name($driver),
            )*
        }

        impl WorkloadDriver for AnyDriver {
            async fn prepare(&mut self, client: &mut WorkerClient) -> Result<(), WorkloadError> {
                match self { $(Self::$name(driver) => driver.prepare(client).await,)* }
            }

            fn begin(&mut self, clock: RunClock) {
                match self { $(Self::$name(driver) => driver.begin(clock),)* }
            }

            async fn operation(&mut self, client: &mut WorkerClient) -> Result<OpKind, WorkloadError> {
                match self { $(Self::$name(driver) => driver.operation(client).await,)* }
            }

            async fn finish(&mut self, client: &mut WorkerClient) -> Result<(), WorkloadError> {
                match self { $(Self::$name(driver) => driver.finish(client).await,)* }
            }

            fn aside(&mut self) -> Option<(OpKind, Latencies)> {
                match self { $(Self::$name(driver) => driver.aside(),)* }
            }
        }
    };
}

any_driver! {
    Put: put::Put,
    Get: get::Get,
    Range: range::Range,
    Txn: txn::Txn,
    Create: create::Create,
    HotDirectory: hot_directory::HotDirectory,
    LeaseKeepAlive: lease_keepalive::LeaseKeepAlive,
    LeaseChurn: lease_churn::LeaseChurn,
    Kubernetes: kubernetes::Kubernetes,
}

impl AnyDriver {
    /// The driver of one worker.
    pub fn new(workload: Workload, picker: KeyPicker) -> Self {
        match workload {
            Workload::Put => Self::Put(put::Put::new(picker)),
            Workload::Get => Self::Get(get::Get::new(picker, false)),
            Workload::GetSerializable => Self::Get(get::Get::new(picker, true)),
            Workload::Range(shape) => Self::Range(range::Range::new(picker, shape)),
            Workload::Txn => Self::Txn(txn::Txn::new(picker)),
            Workload::Create => Self::Create(create::Create::new(picker)),
            Workload::CreateHot => Self::Create(create::Create::in_one_directory(picker)),
            Workload::HotDirectory => Self::HotDirectory(hot_directory::HotDirectory::new(picker)),
            Workload::LeaseKeepAlive => Self::LeaseKeepAlive(lease_keepalive::LeaseKeepAlive::new(picker)),
            Workload::LeaseChurn => Self::LeaseChurn(lease_churn::LeaseChurn::new(picker)),
            Workload::Kubernetes(settings) => Self::Kubernetes(kubernetes::Kubernetes::new(picker, settings)),
        }
    }
}
