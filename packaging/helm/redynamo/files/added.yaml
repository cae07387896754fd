# The defaults of the values that the chart of 0.3.0 lacks, because `helm upgrade --reuse-values` does not read values.yaml.
affinity: {}
serviceAccount: {create: false, name: "", annotations: {}}
networkPolicy: {enabled: false, clientsFrom: [], metricsFrom: []}
prometheusRule: {enabled: false, labels: {}, without: [], runbookUrl: ""}
