//! Runs a script over a draft, with the rights of its caller.

use std::sync::{Arc, Weak};

use super::script;
use crate::access::AccessSlot;
use crate::pubsub::Publisher;
use crate::write_credit::WriteCredit;
use redynamo_commands::acl::{CallSite, Denial};
use redynamo_commands::core::errors::Answer;
use redynamo_commands::core::spec::Flags;
use redynamo_commands::node::pubsub::News;
use redynamo_commands::script_host::on_draft::ScriptRunContext;
use redynamo_commands::script_host::verify::Caller;
use redynamo_commands::{Call, Session};
use redynamo_model::Draft;
use redynamo_replication::Replicator;
use redynamo_replication::shared::hooks::{ScriptContext, ScriptRunner, Subscribers};
use redynamo_replication::shared::script_call;

pub(crate) struct LuaRunner {
    core: Arc<Replicator>,
    publisher: Arc<Publisher>,
    credit: Arc<WriteCredit>,
    access: Arc<AccessSlot>,
}

impl LuaRunner {
    pub(crate) fn new(
        core: &Arc<Replicator>,
        publisher: &Arc<Publisher>,
        credit: &Arc<WriteCredit>,
        access: &Arc<AccessSlot>,
    ) -> Arc<LuaRunner> {
        Arc::new(LuaRunner {
            core: core.clone(),
            publisher: publisher.clone(),
            credit: credit.clone(),
            access: access.clone(),
        })
    }
}

impl ScriptRunner for LuaRunner {
    /// Lists the script among this node's running scripts meanwhile, so that `SCRIPT KILL` can find it.
    fn run(&self, call: &Call, draft: &mut Draft, context: ScriptContext) -> Answer {
        let ScriptContext {
            note,
            news,
            monitored,
            questions,
        } = context;
        let mut publish = |message: News| {
            let count = self.publisher.subscriber_count(&message);
            news.push(message);
            count
        };
        let is_function = call.arg(2).len() > 1;
        let run = self.core.running_scripts().register_script_run(
            self.core.env(),
            script_call::function_name_or_sha(call),
            call.args
                .get(script_call::KEY_COUNT_INDEX..)
                .unwrap_or_default(),
            is_function,
        );
        run.0.record_locked_regions(draft.locked_regions());
        let mut ran = |call: &Call, draft: &Draft| {
            run.0.record_locked_regions(draft.locked_regions());
            if let Some(line) = self.publisher.script_monitor_line(draft.db(), call) {
                monitored.push(line);
            }
            if draft.scope().covers_all_keys() {
                self.core.record_key_access(draft.db(), call, draft.now());
            }
        };
        let mut note = |call: &Call, draft: &mut Draft| {
            if call.spec.flags.has(Flags::WRITE) {
                run.0.note_write();
            }
            note(call, draft);
        };
        let around = ScriptRunContext {
            caller: None,
            is_full: self.credit.is_data_limit_reached(),
            overseer: run.0.clone(),
            ran: &mut ran,
            note: &mut note,
            publish: &mut publish,
            questions,
        };
        if let Some(caller) = script::split_lua_offset_and_caller_arg(call).1
            && let Some(access) = self.access.get().and_then(Weak::upgrade)
            && let Some((session, command)) = Session::of_caller(caller, access.all_users())
        {
            let deny = |denial: &Denial| {
                access.log_and_describe_denial(&session, &command, denial, CallSite::Script)
            };
            return script::run_eval(
                call,
                draft,
                ScriptRunContext {
                    caller: Some(Caller {
                        session: &session,
                        deny: &deny,
                    }),
                    ..around
                },
            );
        }
        script::run_eval(call, draft, around)
    }
}
