//! Runs a script over a draft, with the rights of its caller.

use std::sync::{Arc, Weak};

use super::script;
use crate::access::AccessSlot;
use crate::pubsub::Publisher;
use crate::write_credit::WriteCredits;
use redynamo_base::id::Db;
use redynamo_commands::acl::{CallSite, Denial};
use redynamo_commands::core::errors::Answer;
use redynamo_commands::core::spec::Flags;
use redynamo_commands::node::pubsub::News;
use redynamo_commands::script_host::on_draft::ScriptRunContext;
use redynamo_commands::script_host::verify::Caller;
use redynamo_commands::{Call, Session};
use redynamo_model::{Draft, RowSource};
use redynamo_replication::Replicator;
use redynamo_replication::shared::hooks::{ScriptContext, ScriptRows, ScriptRunner, Subscribers};
use redynamo_replication::shared::script_call;
use redynamo_resp::Reply;

pub(crate) struct LuaRunner {
    core: Arc<Replicator>,
    publisher: Arc<Publisher>,
    credits: Arc<WriteCredits>,
    access: Arc<AccessSlot>,
}

impl LuaRunner {
    pub(crate) fn new(
        core: &Arc<Replicator>,
        publisher: &Arc<Publisher>,
        credits: &Arc<WriteCredits>,
        access: &Arc<AccessSlot>,
    ) -> Arc<LuaRunner> {
        Arc::new(LuaRunner {
            core: core.clone(),
            publisher: publisher.clone(),
            credits: credits.clone(),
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
            calls,
            log,
            questions,
            rows,
        } = context;
        let mut publish = |message: News| {
            let count = self.publisher.subscriber_count(&message);
            news.push(message);
            count
        };
        let run = self.core.running_scripts().register_script_run(
            &**self.core.env(),
            (
                script_call::function_name_or_sha(call),
                script_call::is_function(call),
            ),
            script_call::routing_key(call),
            call.args
                .get(script_call::KEY_COUNT_INDEX..)
                .unwrap_or_default(),
        );
        let time_ms = match rows {
            // The time of the draft is the earlier one only while it stands still for a step's questions.
            ScriptRows::Fetched { time_ms } => Some(time_ms.min(draft.now())),
            ScriptRows::Local | ScriptRows::InRound { .. } => None,
        };
        let record_locks = |draft: &Draft| {
            if time_ms.is_none() {
                run.record_locked_regions(draft.locked_regions());
            }
        };
        record_locks(draft);
        let mut checked = draft.locked_regions().len();
        let mut ran = |call: &Call, reply: &Reply, draft: &Draft| {
            calls.add(call.spec, reply);
            record_locks(draft);
            if let Some(line) = self.publisher.script_monitor_line(draft.db(), call) {
                monitored.push(line);
            }
            if draft.scope().covers_all_keys() {
                self.core.record_key_access(draft.db(), call, draft.now());
            }
            match rows {
                ScriptRows::Local => true,
                ScriptRows::InRound { has_term } => {
                    let regions = draft.locked_regions();
                    let mut further = regions
                        .iter()
                        .skip(std::mem::replace(&mut checked, regions.len()));
                    further.all(|it| has_term(*it))
                }
                ScriptRows::Fetched { .. } => run.is_worth_going_on(draft.missing_row_count()),
            }
        };
        let mut note = |call: &Call, draft: &mut Draft| {
            if call.spec.flags.has(Flags::WRITE) {
                run.note_write();
            }
            note(call, draft);
        };
        let exempt_db = script::is_exempt_from_max_data(call).then(|| draft.db());
        let data_limit = |db: Db| match exempt_db {
            None => self.credits.refusal(db),
            Some(exempt) => self
                .credits
                .refusal_of_database(db)
                .filter(|_| db != exempt),
        };
        let around = ScriptRunContext {
            caller: None,
            data_limit: Some(&data_limit),
            overseer: &run,
            ran: &mut ran,
            note: &mut note,
            publish: &mut publish,
            questions,
            log,
            time_ms,
        };
        let answer = self.run_as_caller(call, draft, around);
        // A script that was stopped takes no effect, but its log may show why it did not end.
        if run.was_stopped() {
            std::mem::take(log).write();
        }
        run.finish(answer.is_ok());
        answer
    }
}

impl LuaRunner {
    fn run_as_caller(&self, call: &Call, draft: &mut Draft, around: ScriptRunContext) -> Answer {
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
                    ran: around.ran,
                    note: around.note,
                    publish: around.publish,
                    ..around
                },
            );
        }
        script::run_eval(call, draft, around)
    }
}
