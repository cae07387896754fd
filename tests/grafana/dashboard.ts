// What a dashboard is, put together from the types that Grafana's makers publish. They leave open what is up to plugins
// (a panel's options, a query), and any property would do there: here each panel has the types of its own plugin.

import type { QueryVariableModel } from "@grafana/data";
import type * as stat from "@grafana/schema/dist/types/raw/composable/stat/panelcfg/x/StatPanelCfg_types.gen.d.ts";
import type * as timeseries from "@grafana/schema/dist/types/raw/composable/timeseries/panelcfg/x/TimeSeriesPanelCfg_types.gen.d.ts";
import type * as grafana from "@grafana/schema/dist/types/raw/dashboard/x/dashboard_types.gen.d.ts";
import type { Known } from "./known";
import type { PromQuery } from "../package/dist/types/types";

// As JSON has it: an enum is one of its values, and what is any string or number there is one that Grafana knows.
type Json<T, Name = ""> = T extends string | number
  ? Name extends keyof Known ? Known[Name] : T extends string ? `${T}` : T
  : T extends object ? { [Key in keyof T]: Json<T[Key], Key extends number ? Name : Key> } : T;

// There are no types for the options of transformations, nor for overrides: a dashboard that uses them needs another check.
type Panel<Type, Options, Custom> = Omit<grafana.Panel, "type" | "options" | "fieldConfig" | "targets" | "transformations"> & {
  type: Type;
  options: Options;
  fieldConfig: { defaults: Omit<grafana.FieldConfig, "custom"> & { custom?: Custom }; overrides: [] };
  targets: PromQuery[];
};

type Shown = Panel<"stat", stat.Options, never> | Panel<"timeseries", timeseries.Options, timeseries.FieldConfig>;
type Row = Omit<grafana.RowPanel, "panels"> & { panels: Shown[] };
type Variable = grafana.VariableModel & Partial<Pick<QueryVariableModel, "definition">>;
// Prometheus' plugin reads the two formats, and has no type that says so.
type Annotation = Omit<grafana.AnnotationQuery, "target"> & { target: PromQuery; titleFormat: string; textFormat: string };

export type Dashboard = Json<
  Omit<grafana.Dashboard, "panels" | "templating" | "annotations"> & {
    panels: (Shown | Row)[];
    templating: { list: Variable[] };
    annotations: { list: Annotation[] };
  }
>;
