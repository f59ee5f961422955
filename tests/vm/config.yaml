podPidsLimit: 64
podCidr: 10.244.0.0/16,fd00:244::/48
serviceCidr: 10.96.0.0/16,fd00:96::/108
loadBalancerRanges: [198.18.0.240/32, '2001:db8::f0/128']
systemReserved: {cpu: 100m, memory: 256Mi}
evictionHard: {memory.available: 1Gi}
evictionPressureTransitionPeriod: 5s
