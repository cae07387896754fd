//! Time limits: how long each kind of work waits before it gives up.

// Replica and storage

// Coordinator

// Peers and background work

// Clients and the process
