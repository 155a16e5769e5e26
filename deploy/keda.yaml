# Scales the Deployment `shout` of kubernetes.yaml on its backlog, down to zero pods. Needs KEDA (https://keda.sh) and a
# Prometheus that scrapes the gateway. Remove `replicas` from the Deployment, then: kubectl apply -f keda.yaml
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: shout
spec:
  scaleTargetRef:
    name: shout
  minReplicaCount: 0 # use 1 or more if callers cannot wait for a pod to start, or if the server keeps a store in memory
  maxReplicaCount: 20
  pollingInterval: 10
  cooldownPeriod: 300 # seconds without messages before the last pod is removed
  triggers:
    - type: prometheus
      metadata:
        serverAddress: http://prometheus:9090
        # The number of messages that are waiting or running. The second line keeps one pod alive for short calls that
        # start and finish between scrapes, and the next two start one for calls that gave up before a scrape. The fifth
        # adds the tasks that could start, if the gateway has a journal. If the gateway is down, the last line
        # leaves the query without a value.
        query: |
          (max(palm_backlog_messages{server="shout"}) or vector(0)) + (sum(max by (function) (palm_messages_in_flight{server="shout"})) or vector(0))
          + (max(rate(palm_messages_total{server="shout"}[1m]) > bool 0) or vector(0))
          + (max(palm_messages_expired_total{server="shout"}
              > bool (palm_messages_expired_total{server="shout"} offset 2m or 0 * palm_messages_expired_total{server="shout"})) or vector(0))
          + (max(palm_tasks{server="shout", state="waiting"}) or vector(0))
          + 0 * max(palm_registry_up)
        threshold: "100" # messages per pod: about as many as one pod handles in the time that you are willing to wait
        ignoreNullValues: "false" # keep the current number of pods if there is no value
