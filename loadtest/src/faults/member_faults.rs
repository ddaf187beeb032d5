//! Faults of members, one file for each type. Each function causes one fault, repairs it after a while and returns a description. The
//! caller checks whether the cluster has recovered.

pub mod empty_data_dir;
pub mod full_disk;
pub mod kill;
pub mod partition;
pub mod pause;
pub mod restart;
pub mod stall;
