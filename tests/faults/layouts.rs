//! Layout changes during faults: members leave and rejoin, and weights and N change. A refused change stays staged, and is
//! committed after the faults end.

use std::time::Duration;

use super::cluster::Cluster;
use super::wire::Value;

/// The reply timeout for layout commands.
const TIMEOUT: Duration = Duration::from_secs(3);

impl Cluster {
    /// Sends a layout change to node `by`. Returns whether it may have started or been staged.
    pub fn order(&self, by: usize, change: &str) -> bool {
        let Ok(mut wire) = self.nodes[by].wire(TIMEOUT) else {
            return false;
        };
        let words: Vec<&str> = change.split(' ').collect();
        match wire.try_call(&words) {
            // A change that is refused because another is running remains staged.
            Ok(told) => !told.is_error() || self.is_staged(by),
            // Without a reply, assume that the change has started.
            Err(_) => true,
        }
    }

    /// Returns the current replication factor.
    pub fn replicas(&self) -> Result<usize, String> {
        Ok(self.layout(0)?.field("replicas").int() as usize)
    }

    fn is_staged(&self, at: usize) -> bool {
        self.layout(at)
            .is_ok_and(|layout| !layout.field("staged").items().is_empty())
    }

    fn layout(&self, at: usize) -> Result<Value, String> {
        let told = self.nodes[at]
            .wire(TIMEOUT)
            .and_then(|mut wire| wire.try_call(&["DYNAMO.LAYOUT"]));
        match told {
            Ok(layout @ Value::Many(_)) => Ok(layout),
            other => Err(format!(
                "{} says of layouts: {other:?}",
                self.nodes[at].name
            )),
        }
    }

    /// Succeeds if no layout change is running or staged, and all nodes own partitions. Commits any staged change that it finds.
    pub fn layouts_rest(&self) -> Result<(), String> {
        for at in 0..self.len() {
            let layout = self.layout(at)?;
            if *layout.field("change") != Value::Nil {
                return Err(format!(
                    "a layout is on its way: {:?}",
                    layout.field("change")
                ));
            }
            let staged = layout.field("staged").items();
            if !staged.is_empty() {
                self.order(at, "DYNAMO.LAYOUT COMMIT");
                return Err(format!("staged at {}: {staged:?}", self.nodes[at].name));
            }
            let owners = layout
                .field("nodes")
                .items()
                .iter()
                .filter(|node| node.field("owned").int() > 0)
                .count();
            if owners < self.len() {
                return Err(format!(
                    "{} knows of {owners} nodes that own something",
                    self.nodes[at].name
                ));
            }
        }
        Ok(())
    }
}
