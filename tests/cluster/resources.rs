//! Overload, and limits on memory, disk space and open files.

mod connection_memory;
mod disk_space;
mod full_disk;
mod limits;
mod long_names;
mod many_leases;
mod many_regions;
mod memory;
mod memory_pressure;
mod os_limits;
mod overload;
mod quotas;
mod room;
mod stalled_clients;
