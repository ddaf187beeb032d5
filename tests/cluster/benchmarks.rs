//! The measurements of `loadtest`, at a tiny size.

mod applications;
mod compare;
mod growth;
mod lifecycle;
mod overwrite;
