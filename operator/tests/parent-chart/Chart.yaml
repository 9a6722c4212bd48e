# A parent of both charts, for charts.rs.
apiVersion: v2
name: parent
version: 1.0.0
dependencies:
  - {name: quorate-operator, version: ">= 0.0.0-0", condition: quorate-operator.enabled}
  - {name: quorate, version: ">= 0.0.0-0", condition: quorate.enabled}
