# Two workers read a snapshot as their data set and write checkpoints to a shared tree. It uses the claims of
# static-volumes.yaml. Replace the image and the program with your own.
apiVersion: batch/v1
kind: Job
metadata: { name: training, namespace: default }
spec:
  completionMode: Indexed
  completions: 2
  parallelism: 2
  template:
    spec:
      restartPolicy: Never  # a new pod gets a working mount even if the previous one had died
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        runAsGroup: 1000
        fsGroup: 1000  # lets these pods write in the root directory of `checkpoints`
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: worker
          image: registry.invalid/blockstore:0.7.0  # any image with Python
          command:
            - /opt/blockstore/bin/python
            - -c
            - |
              import json, os
              from pathlib import Path

              rank = int(os.environ["JOB_COMPLETION_INDEX"])
              samples = sorted(path for path in Path("/dataset").rglob("*") if path.is_file())[rank::2]
              checkpoint = Path(f"/checkpoints/worker-{rank}.json")
              state = json.loads(checkpoint.read_text()) if checkpoint.exists() else {"epoch": 0, "bytes": 0}
              while state["epoch"] < 3:
                  state["bytes"] += sum(len(path.read_bytes()) for path in samples)
                  state["epoch"] += 1
                  temporary = checkpoint.with_suffix(".tmp")
                  temporary.write_text(json.dumps(state))  # durable once it is closed
                  temporary.replace(checkpoint)  # atomic
                  print(state, flush=True)
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: dataset, mountPath: /dataset }
            - { name: checkpoints, mountPath: /checkpoints }
      volumes:
        - name: dataset
          persistentVolumeClaim: { claimName: images-v1, readOnly: true }
        - name: checkpoints
          persistentVolumeClaim: { claimName: checkpoints }
