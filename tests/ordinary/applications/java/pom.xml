<?xml version="1.0" encoding="UTF-8"?>
<!-- Only for the formatter: `mvn spotless:apply`. The harness compiles Shop.java with the SDK of each release. -->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>example.wharf</groupId>
  <artifactId>ordinary-shop</artifactId>
  <version>1</version>

  <build>
    <directory>${project.basedir}/../../../../target/ordinary/formatter</directory>
    <plugins>
      <plugin>
        <groupId>com.diffplug.spotless</groupId>
        <artifactId>spotless-maven-plugin</artifactId>
        <version>3.12.0</version>
        <configuration>
          <java>
            <includes>
              <include>*.java</include>
            </includes>
            <palantirJavaFormat>
              <version>2.103.0</version>
            </palantirJavaFormat>
          </java>
        </configuration>
      </plugin>
    </plugins>
  </build>
</project>
