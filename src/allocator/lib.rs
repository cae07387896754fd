//! Makes jemalloc the allocator of a program that names this crate.
//!
//! Every allocation passes through functions that are compiled where the allocator is declared, and the top crate is not optimized.

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;
