//! Overload, and limits on memory, disk space and open files.

mod disk_space;
mod full_disk;
mod memory;
mod os_limits;
mod overload;
mod quotas;
mod stalled_clients;
