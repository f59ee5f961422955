# A monitor's address is its identity, so it is a ClusterIP.
apiVersion: v1
kind: Service
metadata: {name: "mon-${ID}"}
spec:
  selector: {app: "mon-${ID}"}
  ports: [{name: tcp-msgr1, port: 6789}, {name: tcp-msgr2, port: 3300}]
